"""The estimate of a run's time left."""

from __future__ import annotations


class StepTimer:
    """The mean time of a step between progress reports, which includes evaluations and checkpoints."""

    def __init__(self) -> None:
        self.step_s: float | None = None
        """None until the second report, because the first one includes start-up."""
        self._first: tuple[int, float] | None = None
        self._step = 0

    def restart(self) -> None:
        """Time the steps anew from the next report on. Until the one after it, the earlier `step_s` holds."""
        self._first = None

    def add(self, step: int, now: float) -> None:
        """Count the report of `step`. If the run has gone back, the timing restarts."""
        if self._first is None or step <= self._step:
            self._first = step, now
        else:
            self.step_s = (now - self._first[1]) / (step - self._first[0])
        self._step = step

    def left_s(self, done: int, steps: int) -> float | None:
        return None if self.step_s is None else self.step_s * max(0, steps - done)
