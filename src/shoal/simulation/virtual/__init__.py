"""The simulated `World`: a virtual clock, modelled devices and links, and injected faults. How long a transfer takes is
computed in `shoal.core.network`."""
