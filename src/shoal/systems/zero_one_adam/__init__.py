"""0/1 Adam (ICLR 2023): 1-bit Adam with ever rarer synchronisation. The update that it shares with 1-bit Adam is in
`shoal.systems.shared`."""
