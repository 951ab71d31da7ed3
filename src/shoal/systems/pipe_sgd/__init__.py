"""Pipe-SGD (NeurIPS 2018): an all-reduce that overlaps the next step. The plain all-reduce is
`shoal.mixing.all_reduce`."""
