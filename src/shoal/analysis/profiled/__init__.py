"""Reads PyTorch profiler traces of any training loop: Chrome JSON, optionally gzipped, one file per rank. Shoal's own
traces are read by `shoal.analysis.explain`.

`find` lists the traces at a path, `read` and `read_ranks` give each rank's time breakdown, `points` its operator
timings, and `learn` fits curves that extrapolate these to other sizes. Files are streamed, so they may have any size.
"""
