"""GPipe: all forward passes of a step, then all backward passes; the simplest schedule, and the most memory.

Every stage holds the activations of all M micro-batches. With K equal stages, the bubble is (K-1)/(M+K-1) of a step,
as in ``1f1b``. A device with several stages finishes all micro-batches at one stage before the next where it can.
Backward passes run in micro-batch order, as in PyTorch; the paper's reverse order costs the same.

    a 0  0>1>2>3>4>5>                  0<<<1<<<2<<<3<<<4<<<5<<<
    b 1    0>1>2>3>4>5>            0<<<1<<<2<<<3<<<4<<<5<<<
    c 2      0>1>2>3>4>5>      0<<<1<<<2<<<3<<<4<<<5<<<
    d 3        0>1>2>3>4>5>0<<<1<<<2<<<3<<<4<<<5<<<

Source: Huang et al., "GPipe: Efficient Training of Giant Neural Networks using Pipeline Parallelism", NeurIPS 2019.
"""

from __future__ import annotations

from functools import partial

from shoal.schedule._list import Rules, list_schedule
from shoal.schedule._protocol import Action, Schedule


class _Rules(Rules):
    def allows(self, action: Action) -> bool:
        line = self.line
        mine = line.stages[line.devices[action.stage]]
        return action.kind == "F" or all(line.forwards[stage] == line.microbatches for stage in mine)

    def rank(self, action: Action) -> tuple[int, ...]:
        return (action.stage if action.kind == "F" else -action.stage, action.microbatch)


strategy: Schedule = partial(list_schedule, rules=_Rules)
"""A stage holds `microbatches` micro-batches."""
