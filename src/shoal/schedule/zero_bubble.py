"""1F1B whose weight gradients wait (ZB-H1): a third of the idle time, and every stage holds K micro-batches.

A backward pass is split: I makes the gradient of the stage's input, for which the stage before waits; W makes the
gradients of the weights, for which nobody waits, and which are made where a device would idle. As in 1F1B at most K-s
micro-batches are between F and I at stage s of K. Activations are needed until W, so at most K are held: as many as
the first stage of 1F1B holds, but now at every stage. If F, I and W take one unit each, a device idles K-1 units of a
step instead of 3(K-1).

Source: Qi et al., "Zero Bubble Pipeline Parallelism", ICLR 2024 (schedule ZB-H1).
"""

from __future__ import annotations

from functools import partial

from shoal.schedule._list import Line, Rules, list_schedule
from shoal.schedule._protocol import Action, Schedule
from shoal.utils.registry import NoOptions

Options = NoOptions


class _Rules(Rules):
    def __init__(self, line: Line) -> None:
        super().__init__(line)
        self._most = 1 + max(line.behind)

    def allows(self, action: Action) -> bool:
        stage, line = action.stage, self.line
        before_i = line.forwards[stage] - line.backwards[stage]
        before_w = line.forwards[stage] - line.weights[stage]
        return action.kind != "F" or (before_i <= line.behind[stage] and before_w < self._most)

    def rank(self, action: Action) -> tuple[int, ...]:
        return ("FIW".index(action.kind), action.microbatch, action.stage)


strategy: Schedule = partial(list_schedule, rules=_Rules, split=True)
"""A stage holds at most min(K, `microbatches`) micro-batches, of K stages, wherever they are."""
