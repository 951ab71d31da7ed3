"""Secure aggregation and client-level differential privacy. The latter needs the ``privacy`` extra.

Keys, masks and noise come from the operating system's secure generator, never from `World.rng`: every member knows the
job's seed. Masks cancel exactly, so a secure sum is still reproducible; a run with noise is not.
"""
