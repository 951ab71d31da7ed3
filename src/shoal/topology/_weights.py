"""Link weights for a given graph: simple rules, and weights optimised for fastest consensus.

Eigenvalues differ in their last bits between BLAS kernels, and gradient descent amplifies that. Values derived from
them are therefore rounded to a coarse grid before any decision, so that every machine takes the same steps.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]
Ends = NDArray[np.int64]
Pairs = Sequence[tuple[int, int]]
"""Undirected links, each given once, between the indices 0 … n - 1."""

OWN = 1e-3
"""The smallest diagonal weight."""
_SHARPNESS = (8.0, 32.0, 128.0, 512.0, 2048.0)
_VALUE_GRID = 2.0**-32
_GRADIENT_GRID = 2.0**-16


def on_grid(value: float) -> float:
    """`value`, of magnitude about 1, without the bits that depend on the machine."""
    return round(value / _VALUE_GRID) * _VALUE_GRID


def matrix_of(n: int, pairs: Pairs, weights: Sequence[float] | Array) -> Array:
    """W = I - B diag(a) Bᵀ, [n, n], for weights a on `pairs`: symmetric, rows and columns sum to 1."""
    a, ends = np.asarray(weights, dtype=float), np.array(pairs, dtype=int).reshape(-1, 2)
    w = np.zeros((n, n))
    w[ends[:, 0], ends[:, 1]] = w[ends[:, 1], ends[:, 0]] = a
    return w + np.diag(1.0 - w.sum(axis=1))


def rho(w: Array) -> float:
    """||W - J||₂ of a symmetric doubly stochastic `w`: the contraction per round."""
    return float(np.abs(np.linalg.eigvalsh(w - 1.0 / len(w))).max())


def metropolis(n: int, pairs: Pairs) -> list[float]:
    """1 / (1 + the larger degree) on each link. This gives positive diagonals on any graph, from local information.

    Source: Xiao, Boyd and Kim, Distributed average consensus with least-mean-square deviation (2007).
    """
    degree = [0] * n
    for i, j in pairs:
        degree[i] += 1
        degree[j] += 1
    return [1.0 / (1 + max(degree[i], degree[j])) for i, j in pairs]


def best_constant(n: int, pairs: Pairs) -> float:
    """The uniform link weight with the fastest consensus: 2 / (λ_1 + λ_{n-1}), from the Laplacian's largest and second
    smallest eigenvalues. Diagonals may be negative.

    Source: Xiao and Boyd, Fast linear iterations for distributed averaging (2004).
    """
    laplacian = np.eye(n) - matrix_of(n, pairs, [1.0] * len(pairs))
    values = np.linalg.eigvalsh(laplacian)
    return float(2.0 / (values[-1] + values[1]))


def optimise(n: int, pairs: Pairs, *, start: Sequence[float] | None = None, steps: int = 40) -> list[float]:
    """Weights on `pairs` that nearly minimise ρ = ||W - J||₂, never worse than Metropolis' or the best constant one.

    ρ is convex in the weights but not smooth where eigenvalues coincide, which is where its minimum lies. So this
    descends the log-sum-exp of the eigenvalue magnitudes, with line search and increasing sharpness. Diagonals stay at
    least `OWN`, and weights non-negative.

    Args:
        start: a further starting point; the result is never worse than it.
        steps: descent steps at each sharpness.
    """
    if n == 1 or not pairs:
        return []
    ends = np.array(pairs, dtype=np.int64)
    constant = on_grid(best_constant(n, pairs))
    starts = [metropolis(n, pairs), [constant] * len(pairs), *([] if start is None else [start])]
    tried = [_feasible(n, ends, np.array(candidate)) for candidate in starts]

    def reached(a: Array) -> float:
        return on_grid(rho(matrix_of(n, pairs, a)))

    path = [min(tried, key=reached)]
    for sharpness in _SHARPNESS:
        path.append(_descend(n, pairs, ends, path[-1], sharpness, steps))
    return min(path, key=reached).tolist()


def _descend(n: int, pairs: Pairs, ends: Ends, here: Array, sharpness: float, steps: int) -> Array:
    """Projected gradient descent with backtracking on the smoothed ρ."""
    value, gradient = _smooth(n, pairs, ends, here, sharpness)
    stride = 0.1
    for _ in range(steps):
        stride *= 4.0
        while True:
            there = _feasible(n, ends, here - stride * gradient)
            new_value, new_gradient = _smooth(n, pairs, ends, there, sharpness)
            if new_value < value:
                break
            stride *= 0.25
            if stride < 1e-9:
                return here
        gain = value - new_value
        here, value, gradient = there, new_value, new_gradient
        if gain < 1e-9:
            break
    return here


def _smooth(n: int, pairs: Pairs, ends: Ends, a: Array, sharpness: float) -> tuple[float, Array]:
    """log-sum-exp of the magnitudes of the eigenvalues of W - J, and its gradient by the links' weights."""
    values, vectors = np.linalg.eigh(matrix_of(n, pairs, a) - 1.0 / n)
    size = np.abs(values)
    shares = np.exp(sharpness * (size - size.max()))
    total = shares.sum()
    differences = (vectors[ends[:, 0]] - vectors[ends[:, 1]]) ** 2
    gradient = -differences @ (np.sign(values) * (size > _VALUE_GRID) * shares / total)
    return on_grid(size.max() + math.log(total) / sharpness), np.round(gradient / _GRADIENT_GRID) * _GRADIENT_GRID


def _feasible(n: int, ends: Ends, a: Array) -> Array:
    """`a` clamped to non-negative values, and scaled down where a diagonal would fall below `OWN`."""
    a = np.maximum(a, 0.0)
    given = np.bincount(ends.ravel(), weights=np.repeat(a, 2), minlength=n)
    scale = np.minimum(1.0, (1.0 - OWN) / np.maximum(given, 1e-300))
    return a * np.minimum(scale[ends[:, 0]], scale[ends[:, 1]])
