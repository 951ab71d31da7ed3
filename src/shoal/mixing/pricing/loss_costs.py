"""What the inexact methods of `adaptive` cost in loss, as the steps that make the progress of one exact step.

Summed gradients have the prices in `shoal.mixing.pricing.loss_table`. The logarithm of the price of streamed deltas is
a sum of the six `_terms`, with the slopes that bring it nearest to that table. Each term rises with the size of the
group or with its period, so no lucky run can make a larger group or a longer period seem cheaper.

`price_range` tells how far a price can be trusted, from the errors on rows that were left out of the fit.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from math import exp, log, log2, sqrt, sumprod
from statistics import fmean, geometric_mean
from typing import Any

import numpy as np

from shoal.mixing.deltas.agreed import OVERLAP
from shoal.mixing.deltas.group_rule import outer_momentum
from shoal.mixing.pricing.loss_table import DeltaRun, measured

CODECS = {"none": 1.0} | {run.codec: cost for run, cost in measured().gradients if not run.late}
LATE = fmean(cost / CODECS[run.codec] for run, cost in measured().gradients if run.late)
"""The further factor for gradients that are applied one step late."""
LONG_STEPS = 1024
STEEPEST_PRICE = 4.0
"""No run has cost more. Beyond it, the price follows its tangent instead of growing exponentially."""
COVERAGE = 0.9
"""The share of the left-out rows whose costs lie in their `price_range`."""
MOST_ERROR = 5
"""The error of a nearly exact method's price is at most about so many times its excess over 1."""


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


def price_range(price: float) -> tuple[float, float]:
    """The lowest and the highest cost that a run with this `price` is likely to have. An exact method has both at 1.

    Codecs have too few rows to leave any out, so they get the range of streamed deltas with their price.
    """
    factor = min(_error_factor(), max(1.0, price) ** MOST_ERROR)
    return max(1.0, price / factor), price * factor


def worth_range(worth: float, price: float) -> tuple[float, float]:
    """The lowest and the highest likely value of a `worth` that was computed with this `price`."""
    lowest, highest = price_range(price)
    return worth * price / highest, worth * price / lowest


def left_out_prices() -> list[tuple[float, float]]:
    """For each measured run of streamed deltas: its price by a fit to all the others, and its cost."""
    rows = measured().deltas
    return [(_price(run, _fit([*rows[:k], *rows[k + 1 :]])), cost) for k, (run, cost) in enumerate(rows)]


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
    """A single member is charged as two are."""
    run = DeltaRun(
        all_weights=all_weights,
        members=max(2.0, members),
        steps=max(1.0, steps),
        period=period,
        momentum=momentum,
        stride=stride,
    )
    return _price(run, _slopes())


def _price(run: DeltaRun, slopes: Sequence[float]) -> float:
    exponent = sumprod(slopes, _terms(run))
    bounded = min(exponent, log(STEEPEST_PRICE))
    return _batch_steps(run) * exp(bounded) * (1 + exponent - bounded)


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


def _terms(run: DeltaRun) -> list[float]:
    """The causes of a cost in loss. The size of the group counts in doublings."""
    size = log2(run.members)
    delayed_rounds = run.steps / run.stride / (run.period + 2 * OVERLAP)
    return [
        size,  # each member steps with the gradient of fewer samples
        1 / run.rounds,  # about one round is lost, which matters in a short run
        sqrt(max(0.0, size - 2)) / delayed_rounds,  # more than four members lose further rounds, with their transfers
        size * run.period,  # the members drift apart during a period
        size * run.period * run.all_weights,  # and more so with all weights than with an adapter
        (size - 1) * _missing_momentum(run),  # the mean step of more than two is too short
    ]


def _missing_momentum(run: DeltaRun) -> float:
    """The doublings by which the outer step is shorter than under the group rule."""
    wanted = outer_momentum(members=round(run.members), period=run.period, rounds=run.rounds)
    return log2(max(1.0, (1 - run.momentum) / (1 - wanted)))


def _fit(rows: Sequence[tuple[DeltaRun, float]]) -> list[float]:
    """The slopes of the `_terms`, by least squares."""
    terms = [_terms(run) for run, _ in rows]
    exponents = [log(cost / _batch_steps(run)) for run, cost in rows]
    return np.linalg.lstsq(terms, exponents)[0].tolist()


@cache
def _slopes() -> list[float]:
    return _fit(measured().deltas)


@cache
def _error_factor() -> float:
    """The factor within which `COVERAGE` of the left-out rows are priced."""
    factors = [max(cost / price, price / cost) for price, cost in left_out_prices()]
    return float(np.quantile(factors, COVERAGE, method="higher"))
