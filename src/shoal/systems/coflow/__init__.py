"""Coflow scheduling (2021): the graph of a step's transfers, the policies that rank them, and the world that obeys.
Priorities within one connection belong to `shoal.transport`."""
