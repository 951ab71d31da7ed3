"""How fast a member of an elastic run computes, from the timings of its latest passes and updates.

The fixed cost of a pass is measured once. Later timings only scale all its parts alike, so a core whose speed varies
does not change their proportions.
"""

from __future__ import annotations

from collections import deque
from statistics import median, median_low
from typing import NamedTuple

from shoal.cluster.pass_cost import PassCost
from shoal.elastic.pace import PaceMeter
from shoal.elastic.reports import Compute

KEPT_TIMINGS = 9
"""The number of latest steps whose median time gives the speed."""
SUDDEN = 3.0
"""A member has slowed down suddenly if a step takes this many times too long."""


class _Timing(NamedTuple):
    """A timing of `passes` with these samples in all."""

    samples: float
    seconds: float
    passes: int


class SpeedMeter:
    """Estimates one member's speed from its timings, over all epochs."""

    def __init__(self) -> None:
        self._recent = deque[_Timing](maxlen=KEPT_TIMINGS)
        self.pass_cost: PassCost | None = None
        """The cost model of a pass; None if a pass has no notable fixed cost, or if that has not been measured."""
        self.has_compared_sizes = False
        """Whether `pass_cost` has been measured."""
        self.is_overdue = False
        """Whether the passes of a step of this epoch have taken far too long."""
        self.updates = deque[float](maxlen=KEPT_TIMINGS)
        """The seconds of the latest updates."""
        self.steps = PaceMeter()
        """Of this epoch."""

    @property
    def update_s(self) -> float:
        """The usual time of an update, to a microsecond; 0.0 if unknown. The first also allocates, so it takes two."""
        return round(median_low(self.updates), 6) if len(self.updates) > 1 else 0.0

    @property
    def samples_per_s(self) -> float:
        """The throughput in full micro-batches; 0.0 before the first timing."""
        if not self._recent:
            return 0.0
        times = self._sample_times()
        return 1 / (times[-1] if self.has_dropped else median(times))

    @property
    def has_dropped(self) -> bool:
        """Whether the last timing confirms `is_overdue`."""
        if not self.is_overdue or not self._recent:
            return False
        times = self._sample_times()
        return times[-1] > median(times) * SUDDEN / 2

    @property
    def last_samples(self) -> float:
        """The number of samples in the last timing."""
        return self._recent[-1].samples if self._recent else 0.0

    def report(self) -> Compute:
        """The measurements for this member's report."""
        step_s, other_s = self.steps.pace
        return Compute(
            speed=self.samples_per_s, pass_cost=self.pass_cost, update_s=self.update_s, step_s=step_s, other_s=other_s
        )

    def seconds(self, samples: float) -> float:
        """The expected time for `samples`, once there is a timing."""
        return self._in_full_passes(samples) / self.samples_per_s

    def record(self, samples: float, seconds: float, passes: int = 1) -> None:
        if samples and seconds > 0:
            self._recent.append(_Timing(samples, seconds, passes))

    def forget(self, *, keep_last: bool = False) -> None:
        """Discard the timings so far."""
        while len(self._recent) > keep_last:
            self._recent.popleft()

    def _sample_times(self) -> list[float]:
        """For each recent timing, the seconds per sample in full passes."""
        return [each.seconds / self._in_full_passes(each.samples, each.passes) for each in self._recent]

    def _in_full_passes(self, samples: float, passes: int | None = None) -> float:
        """The samples that full passes compute in the time that these take."""
        cost = self.pass_cost
        return samples if cost is None else cost.seconds(samples, passes) * cost.speed
