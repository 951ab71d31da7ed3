"""Partition layers among ordered devices by dynamic programming, and apportion integers by weight."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from functools import cache

import numpy as np

from shoal.planners.costs.chain import Chain, runs

ROUNDING = 1e-9  # relative


class StageCosts:
    """Cost matrices for each device: row i, column j is layers [i, j)."""

    def __init__(self, chain: Chain) -> None:
        self.chain = chain
        self.seconds = cache(self._seconds)
        size = chain.count + 1
        self.impossible = np.arange(size)[:, None] >= np.arange(size)[None, :]
        self.kept = chain.kept_by_runs()

    def _seconds(self, name: str) -> np.ndarray:
        """Forward and backward time per sample; infinite for empty ranges."""
        device, work = self.chain.problem.cluster.device(name), self.chain.work(runs, name)
        total = 0.0
        for kind in "FB":
            flops, touched = work.cost(kind, 1, self.chain.problem.recompute)
            total = total + np.maximum(flops / device.flops, touched / device.memory_bandwidth_bytes_per_s)
        return np.where(self.impossible, math.inf, total)


def narrowest(costs: Sequence[np.ndarray]) -> float:
    """The minimum bottleneck cost over all partitions; infinite if none is feasible. `costs` is as in `partition`."""
    best = np.full(len(costs[0]), math.inf)
    best[0] = 0.0
    for cost in costs:
        best = np.maximum(best[:, None], cost).min(axis=0)
    return float(best[-1])


def partition(
    costs: Sequence[np.ndarray], adds: Sequence[np.ndarray] | None = None, limit: float | None = None
) -> list[int]:
    """Cuts ``[0, …, L]`` that minimise the sum of `adds` while no stage costs more than `limit`.

    Args:
        costs: for each stage, the cost of layers [i, j) in row i, column j; infinite if infeasible.
        adds: the costs to sum; `costs` by default.
        limit: the minimum bottleneck by default.

    Returns:
        Stage n computes layers ``cuts[n]:cuts[n + 1]``; empty if no partition is feasible.
    """
    limit = narrowest(costs) * (1.0 + ROUNDING) if limit is None else limit
    limit = min(limit, sys.float_info.max)  # excludes infeasible ranges even without a limit
    best = np.full(len(costs[0]), math.inf)
    best[0] = 0.0
    choices = []
    for cost, add in zip(costs, costs if adds is None else adds, strict=True):
        sums = best[:, None] + np.where(cost <= limit, add, math.inf)
        choices.append(sums.argmin(axis=0))
        best = sums.min(axis=0)
    if not math.isfinite(best[-1]):
        return []
    cuts = [len(best) - 1]
    for choice in reversed(choices):
        cuts.append(int(choice[cuts[-1]]))
    return cuts[::-1]


def apportion(total: int, weights: Sequence[float], *, least: int) -> list[int]:
    """Integers of at least `least` that sum to `total`, proportional to `weights` (largest remainder method)."""
    free = total - least * len(weights)
    exact = [free * weight / sum(weights) for weight in weights]
    parts = [int(part) for part in exact]
    order = sorted(range(len(parts)), key=lambda n: (parts[n] - exact[n], n))
    for n in order[: free - sum(parts)]:
        parts[n] += 1
    return [least + part for part in parts]
