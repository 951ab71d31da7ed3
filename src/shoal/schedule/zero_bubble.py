"""ZB-H1: 1F1B with deferred weight gradients; a third of the idle time, and every stage holds K micro-batches.

The backward pass is split. I (``3-``) computes the input gradient, which the previous stage waits for. W (``3=``)
computes the weight gradients, which nothing waits for, and fills the bubble. As in ``1f1b``, at most K-s micro-batches
are between F and I at stage s of K, and the traffic is the same. Activations are needed until W, so every stage holds
up to K, as only the first does in ``1f1b``. If F, I and W take equally long, the bubble is (K-1)/(3M+K-1) of a step of
M micro-batches.

    a 0  0>1>2>3>      0-0=4>1-1=5>2-2=3-3=4-4=5-5=
    b 1    0>1>2>    0-3>1-0=4>2-1=5>3-2=4-3=5-4=5=
    c 2      0>1>  0-2>1-3>2-0=4>3-1=5>4-2=5-3=4=5=
    d 3        0>0-1>1-2>2-3>3-0=4>4-1=5>5-2=3=4=5=

Source: Qi et al., "Zero Bubble Pipeline Parallelism", ICLR 2024 (schedule ZB-H1).
"""

from __future__ import annotations

from functools import partial

from shoal.schedule._list import Line, Rules, list_schedule
from shoal.schedule._protocol import Action, Schedule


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
"""Each of K stages holds at most min(K, `microbatches`) micro-batches, wherever the stages are."""
