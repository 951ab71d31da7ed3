"""FMMD (2025): a topology that is designed for the cluster's shared links. Relays and link weights are in
`shoal.topology`."""
