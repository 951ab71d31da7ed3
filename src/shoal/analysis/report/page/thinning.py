"""Downsamples curves to a bounded number of points without losing a peak."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

Curve = Sequence[float | None]

PARTS = 400
"""More than a screen can resolve."""


def kept(curves: Mapping[str, Curve], parts: int = PARTS) -> list[int]:
    """The indices to draw: all, or else the first, the last, and each curve's minimum and maximum in each part.

    There are between `parts` / 2 and `parts` parts. Their length is a power of two, so that a growing curve mostly
    keeps the points that were drawn before.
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
