"""One forward, one backward (PipeDream-Flush): as fast as gpipe, and stage s of K holds K-s micro-batches at most.

Stage s of K starts with K-s-1 forward passes; then a forward and a backward pass take turns until no forward pass is
left. All of that follows from two rules: a stage holds the activations of at most K-s micro-batches; within this bound
forward passes come first. The rules also serve where a device has several stages. K equal stages idle (K-1)/(M+K-1) of
the time.

Source: Narayanan et al., "Memory-Efficient Pipeline-Parallel DNN Training", ICML 2021 (PipeDream-Flush).
"""
# ruff: noqa: N999  the literature's name begins with a digit; the registry imports it by its name

from __future__ import annotations

from functools import partial

from shoal.schedule._list import Rules, list_schedule
from shoal.schedule._protocol import Action, Schedule
from shoal.utils.registry import NoOptions

Options = NoOptions


class _Rules(Rules):
    def allows(self, action: Action) -> bool:
        held = self.line.forwards[action.stage] - self.line.backwards[action.stage]
        return action.kind == "B" or held <= self.line.behind[action.stage]

    def rank(self, action: Action) -> tuple[int, ...]:
        return (action.kind == "B", action.microbatch, action.stage)


strategy: Schedule = partial(list_schedule, rules=_Rules)
"""Stage s of K holds at most min(K - s, `microbatches`) micro-batches, wherever the stages are."""
