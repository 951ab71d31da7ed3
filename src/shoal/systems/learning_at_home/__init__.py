"""Learning@home (NeurIPS 2020): its planner, and the peers that serve and query each other's experts. The expert layers
are in `shoal.models.mixture`."""
