"""The time of a forward and backward pass: a part for each sample, and parts that no smaller pass avoids.

    pass = max(least time, fixed time + samples × time per sample)

Dequantising adds to the computation, so it is a fixed time. Launching kernels and streaming weights overlap the
computation, so they set a least time. A `Device` derives the three from its speeds, and a run fits them to timings.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple


class Timing(NamedTuple):
    """A pass that was timed."""

    samples: float
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class PassCost:
    """Samples are of average length, so their number may be fractional.

    Args:
        micro: the samples that a full pass holds.
    """

    sample_s: float
    fixed_s: float = 0.0
    least_s: float = 0.0
    micro: int = 1

    def seconds(self, samples: float, passes: int | None = None) -> float:
        """The time for `samples` in equal `passes`; by default in as few as hold them."""
        if passes is None:
            passes = math.ceil(samples / self.micro)
        return max(passes * self.least_s, passes * self.fixed_s + samples * self.sample_s)

    @property
    def speed(self) -> float:
        """Samples per second in full passes."""
        return self.micro / self.seconds(self.micro)

    @property
    def is_plausible(self) -> bool:
        """Whether a pass takes a positive and finite time, of which no part is negative."""
        parts = self.sample_s, self.fixed_s, self.least_s
        return self.micro >= 1 and min(parts) >= 0 and 0 < sum(parts) < math.inf

    @classmethod
    def fitted(cls, timings: Sequence[Timing], micro: int) -> PassCost:
        """From passes of at least two sizes: the line through the two largest, above the shortest time.

        A disturbed timing cannot make a part negative, nor the fixed time longer than the other timings allow.
        """
        *smaller, (samples, seconds) = sorted(timings)
        intercepts = [seconds - samples * (seconds - time) / (samples - size) for size, time in smaller]
        fixed_s = max(0.0, min(seconds, *intercepts))
        least_s = min(time for _, time in timings)
        return cls(sample_s=(seconds - fixed_s) / samples, fixed_s=fixed_s, least_s=least_s, micro=micro)
