"""DMSGD (ICASSP 2021): gossip with momentum that neighbours share. Plain gossip is `shoal.mixing.gossip`."""
