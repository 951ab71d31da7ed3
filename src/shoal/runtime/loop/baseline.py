"""The evaluation of the initial model, which gives way to members that arrive meanwhile.

The founder of an elastic run evaluates one batch at a time. When another member asks to join, the founder keeps its
sums and ends the epoch, and the next epoch's members divide the remaining batches.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import zip_longest

from torch import nn

from shoal.runtime.step.evaluate import batch_count
from shoal.runtime.step.trainer import Trainer


@dataclass(frozen=True, slots=True)
class Evaluated:
    """This worker's sums over an evaluation's first `batches`: the loss, its weight, and any prediction counts."""

    batches: int = 0
    sums: Sequence[float] = ()

    def plus(self, other: Evaluated) -> Evaluated:
        sums = [a + b for a, b in zip_longest(self.sums, other.sums, fillvalue=0.0)]
        return Evaluated(max(self.batches, other.batches), sums)


async def evaluate(trainer: Trainer, t: int, mean: nn.Module, part: range, *, own: bool) -> Evaluated:
    """This worker's share of the batches in `part`."""
    loss, weight = await trainer.held_out(t, mean, own=own, part=part)
    return Evaluated(part.stop, [loss, weight, *trainer.pipeline.evaluated.take()])


async def evaluate_until_joined(trainer: Trainer, mean: nn.Module, first: int) -> Evaluated:
    """Evaluate alone from batch `first` on, until the last one or a change of members."""
    evaluated = Evaluated(first)
    for k in range(first, batch_count(trainer.pipeline)):
        evaluated = evaluated.plus(await evaluate(trainer, 0, mean, range(k, k + 1), own=False))
        if trainer.world.change_agreed():
            break
    return evaluated
