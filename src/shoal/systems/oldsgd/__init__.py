"""OLDSGD (2026): local steps that overlap a gossip exchange. Plain gossip is `shoal.mixing.gossip`."""
