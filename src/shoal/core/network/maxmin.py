"""Max-min fair rates by progressive filling.

All rates grow together until a resource is full; the flows that cross it keep their rate, the others go on growing
(Bertsekas and Gallager, "Data Networks", 2nd ed., section 6.5.2). The result is the only allocation in which no flow
can get more without taking from one that has no more than it.

Flows on the same path form one *stream*: they have the same rate, so only their number matters.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]


def fill(capacities: Sequence[float], streams: Sequence[tuple[int, float, Sequence[int]]]) -> list[float]:
    """Rates per flow, one for each stream.

    Args:
        capacities: of each resource, in bytes/s.
        streams: (number of flows, cap on the sum of their rates, resources that they cross); resources by index.

    Returns:
        bytes/s of each flow of each stream.
    """
    left = list(capacities)
    active = [0] * len(capacities)
    crossing: list[list[int]] = [[] for _ in capacities]
    for s, (count, _, resources) in enumerate(streams):
        for r in resources:
            active[r] += count
            crossing[r].append(s)
    rates = [-1.0] * len(streams)
    # Saturation levels: streams' own caps by ~index, resources by index. A resource's level only grows while others
    # are filled, so the heap may hold levels that are too low; they are corrected when they are popped.
    heap = [(cap / count, ~s) for s, (count, cap, _) in enumerate(streams)]
    heap += [(left[r] / active[r], r) for r in range(len(left)) if active[r]]
    heapq.heapify(heap)
    growing = len(streams)
    while growing:
        level, which = heapq.heappop(heap)
        if which < 0:
            full = (~which,)
        elif active[which] == 0:
            continue
        else:
            true = max(0.0, left[which]) / active[which]
            if true > level:
                heapq.heappush(heap, (true, which))
                continue
            full = crossing[which]
        for s in full:
            if rates[s] < 0.0:
                rates[s] = level
                growing -= 1
                count, _, resources = streams[s]
                for r in resources:
                    left[r] -= level * count
                    active[r] -= count
    return rates


def fill_arrays(capacities: Floats, counts: Floats, caps: Floats, crossed: NDArray[np.intp]) -> Floats:
    """As `fill`, but faster for hundreds of streams.

    Each pass fills all resources whose streams have no smaller share elsewhere, so a few passes suffice.

    Args:
        capacities: of each resource, in bytes/s.
        counts: the number of flows of each stream.
        caps: on the sum of their rates.
        crossed: a column of resources for each stream. One of infinite capacity pads the shorter columns.
    """
    left = capacities.copy()
    limits = caps / counts
    rates = np.empty(len(counts))
    growing = np.arange(len(counts))

    def per_resource(values: Floats) -> Floats:
        return np.bincount(crossed.ravel(), np.concatenate([values] * len(crossed)), len(left)).astype(np.float64)

    while len(growing):
        shares = np.maximum(left, 0.0)[crossed] / per_resource(counts)[crossed]
        levels = np.minimum(shares.min(axis=0), limits)
        is_full = np.ones(len(left), dtype=bool)
        is_full[crossed[levels < shares]] = False
        is_fixed = is_full[crossed].any(axis=0) | (levels == limits)
        rates[growing] = levels
        left -= per_resource(np.where(is_fixed & (levels < np.inf), levels * counts, 0.0))
        rest = np.flatnonzero(~is_fixed)
        growing = growing[rest]
        counts = counts[rest]
        limits = limits[rest]
        crossed = crossed.take(rest, axis=1)
    return rates
