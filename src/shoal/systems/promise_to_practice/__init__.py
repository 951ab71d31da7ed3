"""From Promise to Practice (ICLR 2025): AccumAdam and the alternating exponential ring. Its overlapped gossip is
`shoal.mixing.gossip`, which the wrapper uses by default."""
