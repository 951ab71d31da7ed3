"""The best way to group gradients that share one line: an exact answer to a simpler question, to begin the search with.

Sums go one after another, each when its last gradient is there and the line is free:

    free(k) = max(free(k-1), ready(k)) + seconds per byte x bytes(k)

dPRO fuses two neighbours where the second is there before the first could have gone, or so soon after that waiting for
it costs less than a sum of its own; and divides what is then too large. What it thus approaches is found here at once,
for each number of groups: the last moment at which the line is free is least if it is least for every beginning, too.

Source: Hu et al., "dPRO: A Generic Performance Diagnosis and Optimization Toolkit for Expediting Distributed DNN
Training", MLSys 2022, whose theorems on tensor fusion are this model's.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np


def groupings(ready: Sequence[float], seconds: Sequence[float], most: int) -> list[tuple[int, ...]]:
    """For 1, 2, … `most` groups, where each of them begins (0 first) if the line is to be free as soon as possible.

    Args:
        ready: when each gradient is there, in that order.
        seconds: for which each occupies the line.
    """
    m = len(ready)
    there, sent = np.asarray(ready, dtype=np.float64), np.concatenate(([0.0], np.cumsum(seconds)))
    free = np.full(m + 1, np.inf)  # free[j]: when the line has carried the first j gradients
    free[0] = 0.0
    begins = list[np.ndarray]()
    found = list[tuple[int, ...]]()
    for _ in range(min(most, m)):
        after, begin = np.full(m + 1, np.inf), np.zeros(m + 1, dtype=np.int64)
        for j in range(1, m + 1):
            ends = np.maximum(free[:j], there[j - 1]) + (sent[j] - sent[:j])
            begin[j] = j - 1 - int(np.argmin(ends[::-1]))  # of equals the shortest last group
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
