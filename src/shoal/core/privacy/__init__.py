"""Secure aggregation and client-level differential privacy, which needs the ``privacy`` extra. The federated rounds
that use them are in `shoal.mixing.federated`.

Keys, masks and noise come from the operating system's secure generator, never from `World.rng`: every member knows the
job's seed. Masks cancel exactly, so a secure sum is still reproducible; a run with noise is not.
"""
