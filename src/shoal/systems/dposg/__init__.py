"""DPOSG (NeurIPS 2020): optimistic steps with gossip, for two-player games. The games' losses are in
`shoal.models.games`."""
