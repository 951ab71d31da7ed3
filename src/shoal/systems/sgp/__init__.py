"""Stochastic gradient push (ICML 2019): gossip on directed graphs. The graphs are in `shoal.topology`."""
