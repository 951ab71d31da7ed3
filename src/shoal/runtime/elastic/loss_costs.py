"""What the inexact methods of `adaptive` cost in loss, as the steps that make the progress of one exact step.

`benchmarks/worth.py` measures them on runs of `MEASURED_STEPS`; docs/benchmarks.md has the results. Each is the nearest
round figure that is not below its measurement.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import sqrt
from typing import Any

from shoal.mixing._deltas import OVERLAP

MEASURED_STEPS = 64
CODECS = {"none": 1.0, "int8": 1.02, "int4": 1.08}
LATE = 1.1
"""For gradients that are applied one step late."""
LOCAL_STEPS = 0.02
LAG = 0.012
"""With a period, the extra steps per step: for two members, and for each step by which the agreed weights lag."""


def steps_per_exact_step(options: Mapping[str, Any], *, members: int, steps: float) -> float:
    """For `members` that train with these options for `steps`.

    A lag should matter less in a longer run than was measured, but is not assumed to.
    """
    if period := options.get("period"):
        lag = (period / 2 + OVERLAP) * max(1.0, MEASURED_STEPS / max(1.0, steps))
        return 1 + (LOCAL_STEPS + LAG * lag) * sqrt(members - 1)  # sqrt has the same bits everywhere
    return gradient_steps(options["codec"], late=options["late"])


def gradient_steps(codec: str, *, late: bool) -> float:
    """The same for summed gradients."""
    return CODECS.get(codec, 1.0) * (LATE if late else 1.0)
