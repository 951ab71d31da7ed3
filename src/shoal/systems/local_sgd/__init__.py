"""Local SGD (ICLR 2019): local steps, and then a mean of the parameters. A hosted run's own local steps are in
`shoal.mixing.deltas`."""
