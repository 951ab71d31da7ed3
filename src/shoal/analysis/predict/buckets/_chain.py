"""Optimal bucketing for a single sequential link, a simplified model that seeds the search.

All-reduces run one after another, each when its last gradient is ready and the link is free:

    free(k) = max(free(k-1), ready(k)) + seconds per byte x bytes(k)

dPRO approaches the optimum by fusing neighbours when waiting costs less than a separate all-reduce, and splitting
oversized tensors. Here dynamic programming finds it exactly for each number of buckets, since every prefix of an
optimal bucketing is optimal.

Source: Hu et al., "dPRO: A Generic Performance Diagnosis and Optimization Toolkit for Expediting Distributed DNN
Training", MLSys 2022, whose theorems on tensor fusion are this model's.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np


def groupings(ready: Sequence[float], seconds: Sequence[float], most: int) -> list[tuple[int, ...]]:
    """For 1, 2, … `most` buckets, the start indices (0 first) that free the link soonest.

    Args:
        ready: when each gradient is ready, ascending.
        seconds: how long each occupies the link.
    """
    m = len(ready)
    there, sent = np.asarray(ready, dtype=np.float64), np.concatenate(([0.0], np.cumsum(seconds)))
    free = np.full(m + 1, np.inf)  # free[j]: when the link has carried the first j gradients
    free[0] = 0.0
    begins = list[np.ndarray]()
    found = list[tuple[int, ...]]()
    for _ in range(min(most, m)):
        after, begin = np.full(m + 1, np.inf), np.zeros(m + 1, dtype=np.int64)
        for j in range(1, m + 1):
            ends = np.maximum(free[:j], there[j - 1]) + (sent[j] - sent[:j])
            begin[j] = j - 1 - int(np.argmin(ends[::-1]))  # ties go to the shortest last bucket
            after[j] = ends[begin[j]]
        free = after
        begins.append(begin)
        found.append(_traced(begins, m))
    return found


def _traced(begins: Sequence[np.ndarray], m: int) -> tuple[int, ...]:
    places, j = list[int](), m
    for begin in reversed(begins):
        j = int(begin[j])
        places.append(j)
    return tuple(reversed(places))
