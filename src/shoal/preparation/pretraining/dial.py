"""Turns the size or the time that the user has asked for into a recipe."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, replace

from shoal.errors import UserError
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining import scaling
from shoal.preparation.pretraining.scaling import Recipe, Shape
from shoal.preparation.pretraining.settings import recipe_for
from shoal.utils.text import count, roughly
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
RUNGS_PER_DOUBLING = 6
"""Of the sizes whose times are predicted. The steps of a run fill the time that is left to the next rung."""
FILLED = 1.03
"""A run's predicted time may differ from the wanted one by this factor."""


class Prediction(ABC):
    """A `StepTime` that plans the model for its devices. It changes abruptly where a model needs other memory settings,
    so it says nothing about other sizes."""

    is_club: bool
    """Whether it is for all members of the run, and not only for this machine."""

    @abstractmethod
    def __call__(self, given: Draft, recipe: Recipe) -> float:
        """Infinite if the devices cannot hold the model."""

    @abstractmethod
    def least_s(self, recipe: Recipe) -> float:
        """A lower bound that takes no time to compute."""

    @abstractmethod
    def likely_holds(self, recipe: Recipe) -> bool:
        """An estimate that takes no time to compute."""

    @abstractmethod
    def lack(self, shape: Shape) -> tuple[str, str]:
        """Why the devices cannot hold a model, and what would help."""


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

    A larger model uses a device better, so a speed that is measured is measured again until the size stays.

    Args:
        vocab: of the tokenizer, if that is given.
        tokens: the length of the run, if that is given.
        most: no larger model is timed or returned.
    """

    def recipe(parameters: float) -> Recipe:
        return recipe_for(given, scaling.shape_for(parameters, vocab), tokens)

    if isinstance(step_time, Prediction):
        return _highest_rung(lambda size: _takes_at_most(time_s, given, recipe(size), step_time), most)
    parameters = min(FIRST_GUESS, most)
    for _ in range(ROUNDS):
        timed = recipe(parameters)
        flops = timed.flops_per_step * steps_within(time_s, step_time(given, timed))
        before = parameters
        parameters = min(most, largest_size(lambda size, flops=flops: _flops_of(recipe(size)) <= flops))
        if 1 / SETTLED < parameters / before < SETTLED:
            break
    return parameters


def _takes_at_most(time_s: float, given: Draft, recipe: Recipe, prediction: Prediction) -> bool:
    is_possible = recipe.steps <= steps_within(time_s, prediction.least_s(recipe))
    return is_possible and recipe.steps <= steps_within(time_s, prediction(given, recipe))


def _highest_rung(fits: Callable[[float], bool], most: float) -> float:
    """The size at which a bisection ends that only returns what `fits`, unless nothing does. Its order is fixed, so a
    laxer condition never gives less, even if some sizes fit where smaller ones do not."""
    rungs = math.ceil(RUNGS_PER_DOUBLING * math.log2(min(most, scaling.LARGEST) / scaling.SMALLEST))

    def size(rung: int) -> float:
        return min(most, scaling.LARGEST, scaling.SMALLEST * 2 ** (rung / RUNGS_PER_DOUBLING))

    return size(bisect_left(range(1, rungs + 1), True, key=lambda rung: not fits(size(rung))))


def filled(time_s: float, given: Draft, recipe: Recipe, step_time: StepTime, step_s: float) -> tuple[Recipe, float]:
    """`fit_steps_to_time`, and the time of a step then. A group's steps get cheaper in a longer run."""
    for _ in range(ROUNDS):
        before = recipe.steps
        recipe = fit_steps_to_time(time_s, recipe, step_s)
        if not isinstance(step_time, Prediction) or 1 / FILLED < recipe.steps / before < FILLED:
            break
        step_s = step_time(given, recipe)
    return recipe, step_s


def refusal(given: Draft, recipe: Recipe, step_time: StepTime, step_s: float, tokens: int | None) -> UserError:
    """The error for a `recipe` that cannot be held, or that takes longer than `LONGEST_S`."""
    parameters = recipe.shape.parameters
    if math.isinf(step_s) and isinstance(step_time, Prediction):
        problem, remedy = step_time.lack(recipe.shape)
    else:
        problem = f"the run would take {roughly(run_seconds(recipe.steps, step_s))}"
        remedy = "take fewer --tokens, or more or faster cards with --card"
    if given.has("model.pretrained"):
        return UserError(problem, key="--from", hint=remedy)
    largest = _largest_possible(given, parameters, step_time, tokens)
    works = f"the largest size that trains within a year is about {_size_text(largest)}"
    return UserError(
        problem, key="--size", value=_size_text(float(f"{parameters:.2g}")), hint=f"{works}; for this one, {remedy}"
    )


def _largest_possible(given: Draft, refused: float, step_time: StepTime, tokens: int | None) -> float:
    """About the largest size below the `refused` one whose run takes at most `LONGEST_S`. Few sizes are timed."""
    rung = 2 ** (1 / RUNGS_PER_DOUBLING)
    size = refused / rung
    while size > scaling.SMALLEST:
        rounded = float(f"{size:.2g}")
        recipe = recipe_for(given, scaling.shape_for(rounded), tokens)
        if isinstance(step_time, Prediction) and not step_time.likely_holds(recipe):
            size /= math.sqrt(rung)
            continue
        excess = run_seconds(recipe.steps, step_time(given, recipe)) / LONGEST_S
        if excess <= 1:
            return rounded
        size /= rung if math.isinf(excess) else max(rung, excess if tokens else math.sqrt(excess))
    return scaling.SMALLEST


def _size_text(parameters: float) -> str:
    """As ``--size`` is written."""
    return count(parameters).replace("G", "B")


def fit_steps_to_time(time_s: float, recipe: Recipe, step_s: float) -> Recipe:
    """Return `recipe` with as many steps of `step_s` as fit into `time_s`, beside its start and its evaluations."""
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
