"""When a step ran on the device. The host only queues kernels, and may be several steps ahead of them."""

from __future__ import annotations

from array import array
from collections.abc import Iterable

import numpy as np

from shoal.analysis.profiled.reading import Timed
from shoal.utils.intervals import Interval, union

QUEUED_S = 1e-3
"""A kernel that starts this long after its launch has waited for earlier work."""


class Launches:
    """Pairs work on the device with the runtime call that launched it, by the profiler's correlation ID."""

    def __init__(self) -> None:
        self._calls, self._work = array("d"), array("d")
        self.any_kernel = False
        """Whether the host launched a kernel."""

    def add_call(self, event: Timed) -> None:
        self.any_kernel = self.any_kernel or "Launch" in event.name
        _append(self._calls, event)

    def add_work(self, event: Timed) -> None:
        _append(self._work, event)

    def on_device(self, steps: Iterable[Interval]) -> list[Interval]:
        """The time that `steps`, given as the host saw them, took with their kernels; disjoint and in order.

        A step ends when the last work that it launched does. If the device was still busy with an unrecorded step, it
        begins with its first kernel.
        """
        launched, returned, started, stopped = self._pairs()
        found: list[Interval] = []
        for start, stop in sorted(steps):
            first, last = np.searchsorted(launched, (start, stop))
            follows_a_step = bool(found) and found[-1][1] >= start
            if first < last:
                earliest = first + started[first:last].argmin()
                if started[earliest] - returned[earliest] > QUEUED_S:
                    start = float(started[earliest])
                stop = max(stop, float(stopped[first:last].max()))
            start = found[-1][1] if follows_a_step else start
            found.append((start, max(start, stop)))
        return union(found)

    def _pairs(self) -> np.ndarray:
        """Four rows: the start and stop of a launch and of its work, ordered by launch."""
        calls, work = (np.frombuffer(each).reshape(-1, 3) for each in (self._calls, self._work))
        calls = calls[calls[:, 0].argsort(kind="stable")]
        work = work[np.isin(work[:, 0], calls[:, 0])]
        pairs = np.hstack((calls[np.searchsorted(calls[:, 0], work[:, 0]), 1:], work[:, 1:]))
        return pairs[pairs[:, 0].argsort()].T.copy()


def _append(rows: array[float], event: Timed) -> None:
    correlation = event.args.get("correlation")
    if isinstance(correlation, int) and 0 < correlation < 2**53:
        rows.extend((correlation, event.start, event.stop))
