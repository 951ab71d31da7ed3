"""Poseidon (2015): an all-reduce that sends the factors of gradients wherever they are fewer bytes. Summing by factors
belongs to `shoal.mixing`, since planners choose it too."""
