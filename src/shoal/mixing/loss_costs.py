"""What the inexact methods of `adaptive` cost in loss, as the steps that make the progress of one exact step.

docs/benchmarks.md has the measurements: those of periods from `benchmarks/worth.py`, with `MEASURED_STEPS`, and those
of gradients from `benchmarks/two_machines.py` and `benchmarks/time_to_loss.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from math import sqrt
from typing import Any

from shoal.mixing.agreed import OVERLAP

MEASURED_STEPS = 64
CODECS = {"none": 1.0, "int8": 1.02, "int4": 1.08}
LATE = 1.1
"""For gradients that are applied one step late. It was measured together with `int8`, at 1.11 to 1.13."""
PERIOD_COSTS = ((1, 1.01), (8, 1.08), (32, 1.59))
"""For two members that stream deltas."""


def steps_per_exact_step(options: Mapping[str, Any], *, members: int, steps: float) -> float:
    """For `members` that train with these options for `steps`.

    The agreed weights lag by half a period and the overlap. That counts for more in a shorter run than was measured. It
    should count for less in a longer one, but is not assumed to. A single member is charged as two are.
    """
    if not (period := options.get("period")):
        return gradient_steps(options["codec"], late=options["late"])
    lag = (period / 2 + OVERLAP) * max(1.0, MEASURED_STEPS / max(1.0, steps))
    extra_steps = _period_cost(2 * (lag - OVERLAP)) - 1
    return 1 + extra_steps * sqrt(max(1, members - 1))


def _period_cost(period: float) -> float:
    """Interpolated between the measurements, and extrapolated beyond the last."""
    segments = list(pairwise(PERIOD_COSTS))
    (shorter, low), (longer, high) = next((each for each in segments if period <= each[1][0]), segments[-1])
    return low + (high - low) * (period - shorter) / (longer - shorter)


def gradient_steps(codec: str, *, late: bool) -> float:
    """The same for summed gradients."""
    return CODECS.get(codec, 1.0) * (LATE if late else 1.0)
