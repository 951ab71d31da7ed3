"""What the inexact methods of `adaptive` cost in loss, as the steps that make the progress of one exact step.

docs/benchmarks.md has the measurements: those of two members in short runs from `benchmarks/worth.py`, and those of
gradients from `benchmarks/two_machines.py` and `benchmarks/time_to_loss.py`.

The terms for groups, strides and long runs are fitted to single trials of the update rule in plain torch, with 4 to 16
members, `LONG_STEPS` and an overlap of two steps. `benchmarks/group_worth.py` compares them with runs. Larger groups
and longer runs are extrapolated.

Those measurements train adapters. Deltas cost more if all weights are trained: `benchmarks/claims/all_weights.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from itertools import pairwise
from math import sqrt
from typing import Any

from shoal.mixing.agreed import OVERLAP

CODECS = {"none": 1.0, "int8": 1.02, "int4": 1.08}
LATE = 1.1
"""For gradients that are applied one step late. It was measured together with `int8`, at 1.11 to 1.13."""
MEASURED_STEPS = 64
PERIOD_COSTS = ((1, 1.02), (8, 1.15), (32, 2.18))
"""For two members that stream deltas for `MEASURED_STEPS`, at the default learning rate."""
PARTNERS = 4
"""With up to so many others, a period costs as much as with one. Then its cost grows with their number's root."""
MEMBER_COST = 0.018
"""What each further member adds in such a run, whatever the period."""
FADING = 0.15
"""In a longer run, both fall with this power of its length."""
LONG_STEPS = 1024
CRITICAL_STRIDE = 4.0
"""The multiple of the batch at which a run of `LONG_STEPS` needs twice the fewest samples."""
ALL_WEIGHTS_PAIR = 0.19
ALL_WEIGHTS_MEMBER = 0.12
"""What deltas of all weights add in a run of `LONG_STEPS`: at least the first, and the second for each further member.
A shorter run pays less, in proportion."""


def steps_per_exact_step(
    options: Mapping[str, Any], *, members: float, steps: float, stride: float = 1, all_weights: bool = False
) -> float:
    """For `members` that train with these options for `steps` of the job, `stride` of them at once."""
    if not (period := options.get("period")):
        return gradient_steps(options["codec"], late=options["late"])
    cost = _delta_steps(period, members, max(1.0, steps), stride)
    if all_weights:
        cost += max(ALL_WEIGHTS_PAIR, ALL_WEIGHTS_MEMBER * (members - 1)) * min(1.0, steps / LONG_STEPS)
    return batch_steps(stride, steps) * cost


def batch_steps(stride: float, steps: float) -> float:
    """The cost of a batch that is `stride` times the job's. The samples for a given loss grow as 1 + batch / critical
    batch, and the critical batch grows with the root of the run's length."""
    critical = CRITICAL_STRIDE * sqrt(steps / LONG_STEPS)
    return 1 + (stride - 1) / (1 + critical)


@lru_cache(maxsize=4096)
def _delta_steps(period: int, members: float, steps: float, stride: float) -> float:
    """The agreed weights lag by half a period and the overlap, and that counts for more in a short run, in a large
    group and with long steps. A single member is charged as two are."""
    lag = (period / 2 + OVERLAP) * sqrt(stride) * max(1.0, MEASURED_STEPS / steps)
    for_lag = (_period_cost(2 * (lag - OVERLAP)) - 1) * sqrt(max(1.0, (members - 1) / PARTNERS))
    for_size = MEMBER_COST * max(0.0, members - 2)
    return 1 + (for_lag + for_size) * min(1.0, MEASURED_STEPS / steps) ** FADING


def _period_cost(period: float) -> float:
    """Interpolated between the measurements, and extrapolated beyond the last."""
    segments = list(pairwise(PERIOD_COSTS))
    (shorter, low), (longer, high) = next((each for each in segments if period <= each[1][0]), segments[-1])
    return low + (high - low) * (period - shorter) / (longer - shorter)


def gradient_steps(codec: str, *, late: bool) -> float:
    """The same for summed gradients."""
    return CODECS.get(codec, 1.0) * (LATE if late else 1.0)
