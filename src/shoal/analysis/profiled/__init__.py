"""Traces that PyTorch's profiler has written, of any training loop: Chrome JSON, also gzipped, one file a rank.

`find` says which files a person means, `read` what a rank did in its steps, `points` what its operators took, and
`learn` what follows for other sizes. Files of any size are read piece by piece.
"""

from shoal.analysis.profiled.operators import learn, points
from shoal.analysis.profiled.rank import Rank, read
from shoal.analysis.profiled.reading import events, find

__all__ = ["Rank", "events", "find", "learn", "points", "read"]
