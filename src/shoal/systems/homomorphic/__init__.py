"""Homomorphic compression (2017): gradients that are summed as small integers. Codecs that are decoded before the sum
are in `shoal.compress`."""
