"""Pacing: stretches computations to the duration on another device, to emulate heterogeneous devices on equal cores.

A computation takes as long as on the cluster file's device (`Device.seconds`, as in a simulation), including its real
run time. If the real run was slower, later computations of the lane are shortened until the debt is repaid. The debt is
also counted, because the timings then no longer represent the device.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from time import monotonic

from shoal.core.world import Work

LEAST_S = 50e-6
"""The shortest sleep; a shorter one would overshoot. The remainder carries over to the next computation."""


@dataclass(slots=True)
class PaceCount:
    """Totals in seconds: the target durations, and the amounts by which real computations exceeded them."""

    asked_s: float = 0.0
    debt_s: float = 0.0


class Pacer:
    """Paces one peer's lanes.

    Args:
        seconds: the duration of a computation on the emulated device.
    """

    def __init__(self, seconds: Callable[[Work], float]) -> None:
        self.seconds = seconds
        self._owed: dict[str, float] = {}  # by lane, seconds
        self._stopped = threading.Event()
        self.count = PaceCount()
        self.of_steps = self.count

    def room(self, lane: str, seconds: float) -> float:
        """The target duration `seconds` less the debt of `lane`."""
        return max(0.0, seconds - self._owed.get(lane, 0.0))

    def hold(self, lane: str, seconds: float, start: float) -> float:
        """Block the thread of a finished computation that began at `start` until it is due; returns the end time."""
        ended = monotonic()
        self.count.asked_s += seconds
        self.count.debt_s += max(0.0, ended - start - seconds)
        due = start + self.room(lane, seconds)
        if due - ended >= LEAST_S:
            self._stopped.wait(due - ended)
            ended = monotonic()
        self._owed[lane] = ended - start - seconds + self._owed.get(lane, 0.0)
        return ended

    def reset(self) -> None:
        """Reset debts and totals. The first step is not representative: it loads code and fills caches."""
        self._owed.clear()
        self.count = PaceCount()

    def end_step(self) -> None:
        """Snapshot the totals at the end of a step, so that work after the last step is not reported."""
        self.of_steps = replace(self.count)

    def stop(self) -> None:
        """End all current and future waits."""
        self._stopped.set()
