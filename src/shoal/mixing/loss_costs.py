"""What the inexact methods of `adaptive` cost in loss, as the steps that make the progress of one exact step.

Prices are interpolated in the measurements of `shoal.mixing.loss_table`. The logarithm of the price of streamed deltas
is a sum of rising, piecewise linear curves, one for each cause in `_causes`. Their slopes are those that bring it
nearest to the table. The price therefore passes between runs that disagree, and no lucky run can make a longer period
or a larger group seem cheaper. Beyond the table, the last slopes continue.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache, lru_cache
from math import exp, log, log2, sqrt
from statistics import fmean, geometric_mean
from typing import Any

import numpy as np

from shoal.mixing.agreed import OVERLAP
from shoal.mixing.group_rule import outer_momentum
from shoal.mixing.loss_table import DeltaRun, measured

CODECS = {"none": 1.0} | {run.codec: cost for run, cost in measured().gradients if not run.late}
LATE = fmean(cost / CODECS[run.codec] for run, cost in measured().gradients if run.late)
"""The further factor for gradients that are applied one step late."""
MEMBER_KNOTS = (2, 4, 8, 16)
PERIOD_KNOTS = (1, 4, 16)
ROUND_KNOTS = (128, 32, 8, 4)
"""The values from which on a curve may rise more steeply."""
SHORT_STEPS = 64
LONG_STEPS = 1024
"""Between these lengths, the costs of a group's size and of its period may grow with the run."""
SMOOTHING = 0.03
"""The penalty on squared slopes, which shares a cost among causes that the table cannot tell apart."""


def steps_per_exact_step(
    options: Mapping[str, Any], *, members: float, steps: float, stride: float = 1, all_weights: bool = False
) -> float:
    """For `members` that train with these options for `steps` of the job, `stride` of them at once."""
    if not options.get("period"):
        return gradient_steps(options["codec"], late=options["late"])
    return _delta_steps(options["period"], options.get("momentum", 0.0), members, steps, stride, all_weights)


def gradient_steps(codec: str, *, late: bool) -> float:
    """The price of summed gradients."""
    return CODECS.get(codec, 1.0) * (LATE if late else 1.0)


def unmeasured(
    options: Mapping[str, Any], *, members: float, steps: float, stride: float = 1, all_weights: bool = False
) -> list[str]:
    """The respects in which the run of `steps_per_exact_step` lies outside the table, such as "more than 32 members".

    Its period, length and stride are compared with those of groups that are at least as large.
    """
    if not (period := options.get("period")):
        return [] if options["codec"] in CODECS else [f"gradients in {options['codec']}"]
    runs = [run for run, _ in measured().deltas if run.all_weights == all_weights]
    most_members = max(run.members for run in runs)
    runs = [run for run in runs if run.members >= min(round(members), most_members)]
    longest_period = max(run.period for run in runs)
    fewest_rounds = min(run.rounds for run in runs)
    most_steps = max(run.steps for run in runs)
    largest_stride = max(run.stride for run in runs)
    most_momentum = max(run.momentum for run in runs)
    limits = {
        f"more than {most_members:g} members": round(members) > most_members,
        f"a period above {longest_period}": period > longest_period,
        f"fewer than {fewest_rounds:.0f} rounds": steps / stride / period < fewest_rounds,
        f"more than {most_steps:,.0f} steps": steps > most_steps,
        f"more than {largest_stride:g} times the job's batch": stride > largest_stride,
        f"an outer momentum above {most_momentum:g}": options.get("momentum", 0.0) > most_momentum,
    }
    return [text for text, is_exceeded in limits.items() if is_exceeded]


@lru_cache(maxsize=16384)
def _delta_steps(period: int, momentum: float, members: float, steps: float, stride: float, all_weights: bool) -> float:
    """A single member is charged as two are, and a run that is shorter than one round as if it waited for its end."""
    run = DeltaRun(
        all_weights=all_weights,
        members=max(2.0, members),
        steps=max(1.0, steps),
        period=period,
        momentum=momentum,
        stride=stride,
    )
    return _batch_steps(run) * exp(_slopes() @ _causes(run)) * max(1.0, 1 / _delayed_rounds(run))


def _batch_steps(run: DeltaRun) -> float:
    """The cost of the larger batch alone. The samples for a given loss grow as 1 + batch / critical batch, and the
    critical batch grows with the root of the run's length. Beyond `LONG_STEPS`, a job with all weights is taken to
    have a batch that has grown likewise, as the recipe of pretraining has."""
    steps = min(run.steps, LONG_STEPS) if run.all_weights else run.steps
    critical_stride = _critical_stride_of_one_step(run.all_weights) * sqrt(steps)
    return 1 + (run.stride - 1) / (1 + critical_stride)


@cache
def _critical_stride_of_one_step(all_weights: bool) -> float:
    """`_batch_steps`, solved for the table's runs with exact gradients."""
    rows = [(run, cost) for run, cost in measured().batches if run.all_weights == all_weights]
    return geometric_mean(((run.stride - 1) / (cost - 1) - 1) / sqrt(run.steps) for run, cost in rows)


def _causes(run: DeltaRun) -> list[float]:
    """How many doublings `run` is past each knot. Adapters and all weights have their own slopes for the size of the
    group and its period, and share those for few rounds and for too little momentum."""
    sizes = [_doublings(run.members / knot) for knot in MEMBER_KNOTS]
    size = sqrt(sizes[0])
    periods = [_doublings(run.period / knot) for knot in PERIOD_KNOTS]
    length = min(1.0, _doublings(run.steps / SHORT_STEPS) / log2(LONG_STEPS / SHORT_STEPS))
    in_long_runs = [1.0, *sizes, *periods, *(size * each for each in periods)]
    own = [*sizes, *(length * each for each in in_long_runs)]
    unused = [0.0] * len(own)
    lags = [_doublings(knot / _delayed_rounds(run)) for knot in ROUND_KNOTS]
    group_lags = [weight * each for weight in (sqrt(sizes[1]), length * size) for each in lags]
    shared = [*lags, *group_lags, sizes[0] * _missing_momentum(run)]
    return [*own, *unused, *shared] if run.all_weights else [*unused, *own, *shared]


def _delayed_rounds(run: DeltaRun) -> float:
    """The run's length, in units of a period and the steps for which a delta and its update are under way."""
    return run.steps / run.stride / (run.period + 2 * OVERLAP)


def _missing_momentum(run: DeltaRun) -> float:
    """The doublings by which the outer step is shorter than under the group rule."""
    wanted = outer_momentum(members=round(run.members), period=run.period, rounds=run.rounds)
    return _doublings((1 - run.momentum) / (1 - wanted))


def _doublings(ratio: float) -> float:
    return log2(max(1.0, ratio))


@cache
def _slopes() -> np.ndarray[Any, np.dtype[np.floating[Any]]]:
    """Least squares over the table. The cause with the most negative slope is left out, until there is none."""
    rows = measured().deltas
    causes = np.array([_causes(run) for run, _ in rows])
    costs = np.array([log(cost / _batch_steps(run)) for run, cost in rows])
    while True:
        slopes = np.linalg.solve(causes.T @ causes + SMOOTHING * np.eye(causes.shape[1]), causes.T @ costs)
        if slopes.min() >= 0:
            return slopes
        causes[:, slopes.argmin()] = 0.0
