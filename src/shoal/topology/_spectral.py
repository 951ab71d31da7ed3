"""A topology's rate of convergence to consensus."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from shoal.topology._protocol import Peer, Topology, matrix


def spectral(topology: Topology, peers: Sequence[Peer], island: Mapping[Peer, int]) -> float:
    """The contraction per period: the factor by which mixing alone shrinks the consensus error, at worst.

    It is the largest singular value of W(T-1)…W(1)W(0) - J, where T is the period and J = 11ᵀ/n. 0 (to rounding) means
    that the average is exact after a period, 1 that some disagreement is never removed. The spectral gap per period is
    one minus it. Costs T products of [n, n] matrices.
    """
    return contraction(matrix(topology, peers, island, t) for t in range(topology.period(peers, island)))


def contraction(period: Iterable[NDArray[np.float64]]) -> float:
    """`spectral` for explicit [n, n] matrices, W(0) first. For one symmetric matrix it is the second largest
    eigenvalue magnitude.

    Raises:
        ValueError: there is no matrix.
    """
    product: NDArray[np.float64] | None = None
    for w in period:
        product = w if product is None else w @ product
    if product is None:
        raise ValueError("a period has at least one matrix")
    return float(np.linalg.norm(product - 1.0 / len(product), ord=2))
