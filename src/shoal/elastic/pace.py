"""How long a member's steps take from end to end, with everything that no prediction covers."""

from __future__ import annotations

from collections import deque
from statistics import fmean, median
from typing import NamedTuple

WINDOWS = 3
"""The pace is that of the fastest of so many consecutive windows of steps, so that it shows only what lasts."""
WINDOW_STEPS = 3
RETRY_S = 600.0
RETRY_STEPS = 200
RETRY_GROWTH = 4
"""A slow member is tried again after this time and these steps, and after each try so many times later."""


class StepTime(NamedTuple):
    """A member's times in one step.

    Args:
        gap_s: from the end of the step before to the first pass.
        step_s: from then to its end.
        other_s: its own computations, apart from the passes and the update.
    """

    gap_s: float
    step_s: float
    other_s: float


class Pace(NamedTuple):
    """A member's usual step, and its own part of that besides the passes and the update; zeros if unknown."""

    step_s: float = 0.0
    other_s: float = 0.0


class PaceMeter:
    """Measures the pace of one epoch. Of the gaps only the usual one counts, since some hold an evaluation."""

    def __init__(self) -> None:
        self._steps: list[StepTime] = []
        self._seconds = 0.0
        self._windows = deque[Pace](maxlen=WINDOWS)

    @property
    def pace(self) -> Pace:
        return min(self._windows) if len(self._windows) == WINDOWS else Pace()

    def record(self, time: StepTime, *, steps: int, seconds: float) -> bool:
        """Add a step to a window of at least these `steps` and `seconds`. Returns whether there is a new pace."""
        self._steps.append(time)
        self._seconds += time.gap_s + time.step_s
        if len(self._steps) < max(WINDOW_STEPS, steps) or self._seconds < seconds:
            return False
        gaps, durations, others = zip(*self._steps, strict=True)
        self._windows.append(Pace(median(gaps) + fmean(durations), median(gaps) + fmean(others)))
        self._steps = []
        self._seconds = 0.0
        return len(self._windows) == WINDOWS


def retry_s(step_s: float, tries: int) -> float:
    """For how long a slow member is left out, after so many earlier `tries`, in a run with steps of `step_s`."""
    return max(RETRY_S, RETRY_STEPS * step_s) * RETRY_GROWTH**tries
