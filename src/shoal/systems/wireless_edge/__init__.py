"""Wireless federated edge learning (JSAC 2021): batch sizes and channel shares for each round. The rounds themselves
are those of `shoal.mixing.federated`."""
