"""All forward passes of a step, then all backward passes: the simplest order, and the most memory.

A device starts its backward passes when all its forward passes are done, so a stage holds the activations of every
micro-batch of the step. With K equal stages and M micro-batches a device idles (K-1)/(M+K-1) of the time, as in 1F1B.
A device with several stages is done with all micro-batches at one of them before it goes on to the next, if it can.
Backward passes run in the order of the micro-batches, as in PyTorch; the paper reverses it, which costs the same.

Source: Huang et al., "GPipe: Efficient Training of Giant Neural Networks using Pipeline Parallelism", NeurIPS 2019.
"""

from __future__ import annotations

from functools import partial

from shoal.schedule._list import Rules, list_schedule
from shoal.schedule._protocol import Action, Schedule
from shoal.utils.registry import NoOptions

Options = NoOptions


class _Rules(Rules):
    def allows(self, action: Action) -> bool:
        line = self.line
        mine = line.stages[line.devices[action.stage]]
        return action.kind == "F" or all(line.forwards[stage] == line.microbatches for stage in mine)

    def rank(self, action: Action) -> tuple[int, ...]:
        return (action.stage if action.kind == "F" else -action.stage, action.microbatch)


strategy: Schedule = partial(list_schedule, rules=_Rules)
"""A stage holds `microbatches` micro-batches."""
