"""Estimates the steady rate of a stream of arrivals, and its uncertainty.

Cumulative bytes grow linearly once TCP has left slow start. The rate is the slope of the last linear stretch of that
curve. A stretch counts as linear if the rates of its equal parts agree and show no trend.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from shoal.analysis.probe.figures import Figure

BLOCKS = 5
LEAST_POINTS = 10
"""Minimum number of points in a linear stretch."""
STRETCHES = (1.0, 2.0, 4.0)
"""Stretch lengths to try, in windows; longer ones average out more noise."""


@dataclass(frozen=True, slots=True)
class Rate:
    """Bytes/s with its spread; `settled` if the curve was straight for at least a window."""

    figure: Figure
    settled: bool


class Arrivals:
    """Cumulative received bytes, with one point per timestamp."""

    def __init__(self) -> None:
        self.times: list[float] = []
        self.totals: list[int] = []

    def add(self, at: float, nbytes: int) -> bool:
        """Record an arrival. True if its timestamp is new, so that the earlier points are complete."""
        total = nbytes + (self.totals[-1] if self.totals else 0)
        if self.times and at <= self.times[-1]:
            self.totals[-1] = total
            return False
        self.times.append(at)
        self.totals.append(total)
        return True

    def recent(self, seconds: float, points: int) -> float | None:
        """Bytes/s over the last `seconds` or `points` of complete points; None if there are too few."""
        stop = len(self.times) - 2
        start = bisect_right(self.times, self.times[stop] - seconds) - 1 if stop >= 1 else -1
        start = max(start, stop - points)
        if start < 0:
            return None
        return (self.totals[stop] - self.totals[start]) / (self.times[stop] - self.times[start])

    def rate(self, window: float, tolerance: float) -> Rate | None:
        """The steady rate over the complete points; None if there are fewer than three.

        Args:
            window: seconds for which it must have been steady.
            tolerance: the largest spread that counts as settled.
        """
        return steady(self.times[:-1], self.totals[:-1], window, tolerance)


def steady(times: Sequence[float], totals: Sequence[float], window: float, tolerance: float) -> Rate | None:
    """The slope of the latest straight stretch of the curve; of the straightest, if none is straight enough.

    Args:
        times: seconds, rising.
        totals: bytes that had arrived by then.
    """
    if len(times) < 3:
        return None
    best: Rate | None = None
    for length in [k * window for k in STRETCHES]:
        if times[-1] - length < times[0]:
            break
        rate = _stretch(times, totals, bisect_right(times, times[-1] - length) - 1, tolerance)
        if rate.settled:
            return rate
        best = rate if best is None or rate.figure.spread < best.figure.spread else best
    if best is None:
        half = bisect_right(times, (times[0] + times[-1]) / 2) - 1
        best = Rate(_stretch(times, totals, min(half, len(times) - 3), tolerance).figure, settled=False)
    return best


def _stretch(times: Sequence[float], totals: Sequence[float], first: int, tolerance: float) -> Rate:
    """Slope, spread and verdict of the curve from point `first` on."""
    at, total = np.array(times[first:]), np.array(totals[first:], dtype=np.float64)
    late = at - at.mean()
    # Least squares: a line through the two ends would carry the noise of two single arrivals.
    slope = float(late @ (total - total.mean()) / (late @ late))
    edges = np.linspace(at[0], at[-1], BLOCKS + 1)
    blocks = np.diff(np.interp(edges, at, total)) / np.diff(edges)  # mean rates of equal parts
    mean = float(blocks.mean())
    spread = 2.0 * float(blocks.std(ddof=1)) / math.sqrt(BLOCKS) / slope if slope > 0 else math.inf
    trend = abs(float(blocks[-2:].sum() - blocks[:2].sum())) / (2.0 * mean) if mean > 0 else math.inf
    settled = len(at) >= LEAST_POINTS and spread <= tolerance and trend <= 2.0 * tolerance
    return Rate(Figure(value=slope, spread=spread), settled)
