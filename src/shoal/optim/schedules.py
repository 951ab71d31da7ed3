"""Learning-rate schedules: pure functions of the step, the same on every worker and after every resume."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from shoal.errors import UserError

LearningRate = Callable[[int], float]
"""Step t = 0, 1, … → the learning rate of its update."""

_SHAPES: dict[str, Callable[[float], float]] = {
    "constant": lambda progress: 1.0,
    "linear": lambda progress: 1.0 - progress,
    "cosine": lambda progress: 0.5 * (1.0 + math.cos(math.pi * progress)),
}
"""Name → the remaining fraction of (base - floor), as progress goes from 0 after warm-up to 1."""


@dataclass(frozen=True, slots=True)
class Bend:
    """At `step` the decay has made this `progress`, from 0 to 1. The rest is spread over the steps that are left."""

    step: int
    progress: float


def decay_progress(t: int, *, steps: int, warmup: int, decay: float, bend: Bend | None = None) -> float:
    """The share of the decay that is done at step `t`. The other arguments are those of `learning_rate`."""
    first = warmup + round((1 - decay) * max(0, steps - 1 - warmup))
    unbent = _share(t, first, steps - 1)
    if bend is None:
        return unbent
    if t < bend.step:
        return min(unbent, bend.progress)
    return bend.progress + (1 - bend.progress) * _share(t, bend.step, steps - 1)


def _share(t: int, first: int, last: int) -> float:
    return min(1.0, max(0, t - first) / max(1, last - first))


def learning_rate(
    name: str,
    *,
    base: float,
    steps: int,
    warmup: int = 0,
    floor: float = 0.0,
    decay: float = 1.0,
    bend: Bend | None = None,
) -> LearningRate:
    """The schedule `name` for a run of `steps` steps.

    During warm-up the rate rises linearly, ``base * (t + 1) / (warmup + 1)``: it is never 0, and it reaches `base` at
    t = `warmup`. From there it falls to ``base * floor`` at the last step, t = `steps` - 1, and stays there. A run that
    is shorter than its warm-up ends before `base` is reached.

    Args:
        name: ``"constant"`` (after warm-up; has no floor), ``"linear"`` or ``"cosine"``.
        base: the highest learning rate.
        steps: steps of the whole run, warm-up included.
        warmup: steps before `base` is reached.
        floor: share of `base` that is left at the end.
        decay: share of the steps after warm-up over which the rate falls; before them it stays at `base`.
        bend: where the decay stood when `steps` was changed.

    Raises:
        UserError: unknown name, or a number out of range.
    """
    if name not in _SHAPES:
        raise UserError("no such schedule", key="schedule.name", value=name, hint=f"write one of {', '.join(_SHAPES)}")
    if steps < 1:
        raise UserError("a run has at least one step", key="run.steps", value=steps)
    if warmup < 0:
        raise UserError("warm-up cannot be negative", key="schedule.warmup", value=warmup)
    if not 0 <= floor <= 1:
        raise UserError("the floor is a share of the learning rate, from 0 to 1", key="schedule.floor", value=floor)
    if not 0 < decay <= 1:
        raise UserError("the decay takes a share of the steps, above 0 and up to 1", key="schedule.decay", value=decay)
    shape = _SHAPES[name]
    low = base if name == "constant" else base * floor

    def rate(t: int) -> float:
        if t < warmup:
            return base * (t + 1) / (warmup + 1)
        left = shape(decay_progress(t, steps=steps, warmup=warmup, decay=decay, bend=bend))
        return base * left + low * (1.0 - left)  # exact at both ends

    return rate
