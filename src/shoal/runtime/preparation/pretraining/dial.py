"""Turns the size or the time that the user has asked for into a recipe."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

from shoal.errors import UserError
from shoal.runtime.preparation.choices.draft import Draft
from shoal.runtime.preparation.pretraining import scaling
from shoal.runtime.preparation.pretraining.scaling import Recipe
from shoal.runtime.preparation.pretraining.settings import recipe_for
from shoal.utils.text import count
from shoal.utils.units import duration, parse_option, whole_count

StepTime = Callable[[Draft, Recipe], float]
"""The seconds that a step of a recipe takes, with the user's settings."""

DEFAULT_TIME_S = 3600.0
LONGEST_S = 366 * 86_400.0
START_S = 12.0
"""What a command spends before its first step and after its last one."""
EVALUATION_SHARE = 0.03
"""Of the steps' time."""
FIRST_GUESS = 1e6
"""The parameters of the model that is timed first."""
ROUNDS = 3
SETTLED = 1.3
"""A model's speed is taken to hold for others within this factor of its size."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Dial:
    """What the user has asked for. Without `parameters` and `time_s` the run takes `DEFAULT_TIME_S`."""

    parameters: int | None = None
    time_s: float | None = None
    tokens: int | None = None


def dial_of(*, size: str | None, time: str | None, tokens: str | None) -> Dial:
    """The dial for the values of ``--size``, ``--time`` and ``--tokens``.

    Raises:
        UserError: one of them cannot be used.
    """
    if size is not None and time is not None:
        raise UserError("--size sets the time already", key="--time", value=time, hint="leave one of them out")
    dial = Dial(
        parameters=None if size is None else parse_option("--size", size, whole_count),
        time_s=None if time is None else parse_option("--time", time, duration),
        tokens=None if tokens is None else parse_option("--tokens", tokens, whole_count),
    )
    if dial.parameters is not None and not scaling.SMALLEST <= dial.parameters <= scaling.LARGEST:
        problem = f"a model has {count(scaling.SMALLEST)} to {count(scaling.LARGEST)} parameters"
        raise UserError(problem, key="--size", value=size, hint="write e.g. 124M")
    if dial.time_s is not None and not 1 <= dial.time_s <= LONGEST_S:
        raise UserError("a run takes from a second to a year", key="--time", value=time, hint="write e.g. 10h")
    return dial


def run_seconds(steps: int, step_s: float) -> float:
    """The time of a whole command."""
    return START_S + steps * step_s * (1 + EVALUATION_SHARE)


def parameters_for(
    time_s: float, given: Draft, step_time: StepTime, *, vocab: int | None, tokens: int | None, most: float = math.inf
) -> float:
    """The size of the model whose run takes `time_s`.

    A larger model uses a device better, so the speed is measured again until the size stays.

    Args:
        vocab: of the tokenizer, if that is given.
        tokens: the length of the run, if that is given.
        most: no larger model is timed or returned.
    """

    def recipe(parameters: float) -> Recipe:
        return recipe_for(given, scaling.shape_for(parameters, vocab), tokens)

    parameters = min(FIRST_GUESS, most)
    for _ in range(ROUNDS):
        timed = recipe(parameters)
        flops = timed.flops_per_step * steps_within(time_s, step_time(given, timed))
        before = parameters
        parameters = min(most, largest_size(lambda size, flops=flops: _flops_of(recipe(size)) <= flops))
        if 1 / SETTLED < parameters / before < SETTLED:
            break
    return parameters


def filling(time_s: float, recipe: Recipe, step_s: float) -> Recipe:
    """`recipe` with the steps that take `time_s`."""
    return replace(recipe, steps=max(1, round(steps_within(time_s, step_s))))


def steps_within(time_s: float, step_s: float) -> float:
    """At least half of a very short time is left for steps."""
    return max(time_s / 2, time_s - START_S) / (step_s * (1 + EVALUATION_SHARE))


def largest_size(fits: Callable[[float], bool]) -> float:
    """The largest number of parameters that `fits`, to within a per cent; the smallest model's if none does."""
    low = float(scaling.SMALLEST)
    high = float(scaling.LARGEST)
    while high > 1.01 * low:
        middle = math.sqrt(low * high)
        if fits(middle):
            low = middle
        else:
            high = middle
    return low


def _flops_of(recipe: Recipe) -> float:
    return recipe.steps * recipe.flops_per_step
