"""Hop (ASPLOS 2019): gossip with backup workers, bounded staleness and skipped steps. Plain gossip is
`shoal.mixing.gossip`."""
