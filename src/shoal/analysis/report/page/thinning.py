"""Curves of any length in a bounded number of points, without losing a peak."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

Curve = Sequence[float | None]

PARTS = 400
"""More than a screen shows apart."""


def kept(curves: Mapping[str, Curve], parts: int = PARTS) -> list[int]:
    """Which points are drawn: all, or the first, the last, and of each curve the least and the greatest in each part.

    There are at most so many `parts`, and at least half as many. Each has the same power of two of points, so that a
    curve which grows mostly keeps those that were drawn before.
    """
    count = max(map(len, curves.values()), default=0)
    if count <= 2 * parts:
        return list(range(count))
    length = 1 << math.ceil(math.log2(count / parts))
    found = {0, count - 1}
    for curve in curves.values():
        for begin in range(0, count, length):
            places = range(begin, min(begin + length, count))
            numbers = [(value, n) for n in places if (value := curve[n]) is not None and math.isfinite(value)]
            if numbers:
                found |= {min(numbers)[1], max(numbers)[1]}
    return sorted(found)
