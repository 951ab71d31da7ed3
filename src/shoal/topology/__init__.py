"""Communication topologies: time-varying mixing matrices W(t), under which x_i becomes Σ_j W[i, j] x_j. The averaging
itself belongs to `shoal.mixing`.

A topology is a pure function of (peers, islands, step, peer) to one row of W(t): `takes` gives the weights of the
in-neighbours and `gives` the out-neighbours. If W(t) is a partition into groups with equal weights, `group` says so
and a collective can be used. Workers are numbered in the sorted order of their names.

Each public module is one topology, listed by ``shoal list topology``. `settle` resolves files and network-specific
designs into explicit edges, and `make` constructs the result. `check` rejects a topology that would change the mean,
deadlock or never reach consensus; `spectral` gives its contraction per period; an `Underlay` times a round's `traffic`.
"""

from shoal.topology._check import check
from shoal.topology._make import make, settle
from shoal.topology._partition import heads
from shoal.topology._protocol import Topology, matrix
from shoal.topology._relay import relays, traffic, tree
from shoal.topology._spectral import spectral
from shoal.topology._underlay import Category, Underlay, separate

__all__ = [
    "Category",
    "Topology",
    "Underlay",
    "check",
    "heads",
    "make",
    "matrix",
    "relays",
    "separate",
    "settle",
    "spectral",
    "traffic",
    "tree",
]
