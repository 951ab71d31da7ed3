"""The simulated `World`: a virtual clock, modelled devices and links, and injected faults."""
