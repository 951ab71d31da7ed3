"""Which of a run's evaluations has had the lowest held-out loss.

With ``run.keep_best``, each checkpoint's metadata holds the `Best` so far.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any

from pydantic import TypeAdapter

KEY = "best"
ROUNDING = 1e-12
"""Equal rewards that are added in another order differ by less than this share."""
Losses = Mapping[str, tuple[float, float]]
"""Held-out set → the summed loss and the number of targets. With private data, each member has a set."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Best:
    """The newest `step` with the lowest `losses`, among the evaluations up to the step `evaluated`.

    Args:
        equal_since: the first step with these losses, if it is an earlier one.
    """

    step: int
    evaluated: int
    losses: Losses
    equal_since: int | None = None

    @property
    def loss(self) -> float:
        """The mean over all held-out sets."""
        targets = sum(targets for _, targets in self.losses.values())
        return sum(loss for loss, _ in self.losses.values()) / targets if targets else math.nan

    @property
    def steps_without_gain(self) -> int:
        return self.evaluated - (self.equal_since or self.step)


_BEST = TypeAdapter(Best)


def updated(best: Best | None, step: int, losses: Losses) -> Best | None:
    """`best` after an evaluation. Only the held-out sets that both have are compared; without any, `step` wins."""
    if not losses or not all(math.isfinite(loss) for loss, _ in losses.values()):
        return best and replace(best, evaluated=max(step, best.step))
    if best is not None and best.step < step:  # otherwise the steps since then have been rolled back
        common = [name for name, (_, targets) in best.losses.items() if name in losses and losses[name][1] == targets]
        change = sum(losses[name][0] - best.losses[name][0] for name in common)
        if common and abs(change) <= ROUNDING * sum(abs(losses[name][0]) for name in common):
            return Best(step=step, evaluated=step, losses=losses, equal_since=best.equal_since or best.step)
        if change > 0:
            return replace(best, evaluated=step)
    return Best(step=step, evaluated=step, losses=losses)


def latest(known: Iterable[Best | None]) -> Best | None:
    """The one that covers the most evaluations."""
    return max(filter(None, known), key=lambda best: (best.evaluated, best.step), default=None)


def as_meta(best: Best | None) -> dict[str, Any]:
    return {} if best is None else {KEY: asdict(best)}


def in_meta(meta: Mapping[str, Any]) -> Best | None:
    """The inverse of `as_meta`."""
    with suppress(KeyError, ValueError):
        return _BEST.validate_python(meta[KEY])
    return None


def preferred_step(best: Best | None, newest: int) -> int:
    """The step whose model should be used: the `newest`, unless an evaluation since the best one was worse."""
    return best.step if best is not None and best.step < best.evaluated <= newest else newest
