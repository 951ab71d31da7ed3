"""1-bit Adam (ICML 2021): signs of momenta under a frozen variance. The update that it shares with 0/1 Adam is in
`shoal.systems.shared`."""
