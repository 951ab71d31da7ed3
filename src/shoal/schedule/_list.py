"""A list scheduler that produces deadlock-free orders for stages on any devices.

It simulates the pipeline in ticks. In each tick, every device runs one action whose inputs are ready and that the
schedule's rules allow. An order that has run once can run at any speeds, because durations change only when an action
starts, not what it depends on.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby
from typing import Literal

from shoal.errors import UserError
from shoal.schedule._protocol import Action, ActionKind
from shoal.schedule._stages import Stages, behind, inverse, waits


class Line:
    """The progress of every stage. Micro-batches run in order, so counters describe it fully.

    Args:
        split: backward passes are I and W instead of B.
    """

    def __init__(self, devices: Stages, microbatches: int, *, split: bool) -> None:
        self.devices, self.microbatches = devices, microbatches
        self._before, self._returning = waits(devices.after).before, waits(devices.returning).after
        self.behind = behind(devices)
        self.stages: dict[str, list[int]] = {}
        for stage, device in enumerate(devices):
            self.stages.setdefault(device, []).append(stage)
        self.forwards = [0] * len(devices)
        self.backwards = [0] * len(devices)
        self.weights = [0] * len(devices)
        self.actions = (3 if split else 2) * len(devices) * microbatches
        self._split = split
        self._now = 0
        self._last = {"F": [0] * len(devices), "B": [0] * len(devices)}  # when each stage did its last pass
        self._done: dict[ActionKind, list[int]] = {
            "F": self.forwards,
            "B": self.backwards,
            "I": self.backwards,
            "W": self.weights,
        }
        self._waiting = [
            {s, *forth, *back}
            for s, (forth, back) in enumerate(zip(waits(devices.after).after, inverse(self._returning), strict=True))
        ]  # the stages that each stage's progress may unblock
        self._lately = set[int]()  # those affected in the last tick
        self._ready: dict[str, dict[int, list[Action]]] = {device: {} for device in self.stages}
        self._look(range(len(devices)))

    def ready(self, device: str) -> list[Action]:
        """The actions of `device` whose inputs are ready, in stage order."""
        found = self._ready[device]
        return [action for stage in sorted(found) for action in found[stage]]

    def _look(self, stages: Iterable[int]) -> None:
        """Update the ready actions of `stages`."""
        for s in stages:
            f, b, w = self.forwards[s], self.backwards[s], self.weights[s]
            found: list[Action] = []
            if f < self.microbatches and self._there("F", s, f):
                found.append(Action("F", s, f))
            if b < f and self._there("B", s, b):
                found.append(Action("I" if self._split else "B", s, b))
            if self._split and w < b:
                found.append(Action("W", s, w))
            mine = self._ready[self.devices[s]]
            mine.pop(s, None)
            if found:
                mine[s] = found

    def _there(self, kind: Literal["F", "B"], stage: int, microbatch: int) -> bool:
        """Whether all inputs of a pass have arrived. A transfer within a tensor-parallel group takes one tick."""
        if kind == "F":
            needed, done = self._before[stage], self.forwards
        else:
            needed, done = self._returning[stage], self.backwards
        if any(done[k] <= microbatch for k in needed):
            return False
        team, device = self.devices.teams[stage], self.devices[stage]
        return team is None or not any(
            done[k] == microbatch + 1 and self._last[kind][k] == self._now - 1
            for k in needed
            if self.devices.teams[k] == team and self.devices[k] != device
        )

    def do(self, chosen: Iterable[Action]) -> None:
        """Apply the actions of one tick."""
        before, self._lately = self._lately, set()  # the previous tick's transfers arrive
        for action in chosen:
            self._done[action.kind][action.stage] += 1
            self._lately |= self._waiting[action.stage]
            if action.kind != "W":
                self._last["F" if action.kind == "F" else "B"][action.stage] = self._now
        self._now += 1
        self._look(before | self._lately)


class Rules(ABC):
    """A schedule's policy: a device runs the lowest-ranked of its ready actions that are allowed."""

    def __init__(self, line: Line) -> None:
        self.line = line

    @abstractmethod
    def allows(self, action: Action) -> bool: ...

    @abstractmethod
    def rank(self, action: Action) -> tuple[int, ...]: ...


class OneForwardOneBackward(Rules):
    """Forward passes go first, while a stage holds at most `lead` more micro-batches for each stage behind it."""

    def __init__(self, line: Line, lead: int) -> None:
        super().__init__(line)
        self._lead = lead

    def allows(self, action: Action) -> bool:
        held = self.line.forwards[action.stage] - self.line.backwards[action.stage]
        return action.kind == "B" or held <= self._lead * self.line.behind[action.stage]

    def rank(self, action: Action) -> tuple[int, ...]:
        return (action.kind == "B", action.microbatch, action.stage)


def list_schedule(
    devices: Sequence[str], microbatches: int, rules: Callable[[Line], Rules], *, split: bool = False
) -> Mapping[str, tuple[Action, ...]]:
    """Each device's actions, with devices ordered by their first stage.

    Adjacent stages on one device are scheduled as one.

    Args:
        rules: makes the policy from the progress of the pipeline, in which such stages are already merged.
        split: I and W instead of B.

    Raises:
        UserError: no stage or no micro-batch.
    """
    if not devices:
        raise UserError("a schedule needs at least one stage", key="plan.schedule")
    if microbatches < 1:
        raise UserError("a step needs at least one micro-batch", key="plan.schedule", value=microbatches)
    stages = Stages.of(devices)
    runs = [list(run) for _, run in groupby(range(len(stages)), key=stages.alone)]
    place = {stage: at for at, run in enumerate(runs) for stage in run}
    after, returning = (
        tuple(tuple(sorted({place[k] for s in run for k in ways[s]} - {at})) for at, run in enumerate(runs))
        for ways in (stages.after, stages.returning)
    )
    teams = tuple(stages.teams[run[0]] for run in runs)
    line = Line(Stages((devices[run[0]] for run in runs), after, returning, teams), microbatches, split=split)
    orders = _carry_out(line, rules(line))
    return {
        device: tuple(
            Action(action.kind, stage, action.microbatch)
            for action in order
            for stage in runs[action.stage][:: 1 if action.kind == "F" else -1]
        )
        for device, order in orders.items()
    }


def _carry_out(line: Line, rules: Rules) -> Mapping[str, list[Action]]:
    """Run the ticks. If the rules block every device, the lowest-ranked ready action runs anyway.

    Dependencies are acyclic, so some action is always ready and no policy can deadlock.
    """
    orders: dict[str, list[Action]] = {device: [] for device in line.stages}
    left, waited = line.actions, False
    while left:
        ready = {device: line.ready(device) for device in orders}
        chosen = {
            device: min(allowed, key=rules.rank)
            for device, actions in ready.items()
            if (allowed := [action for action in actions if rules.allows(action)])
        }
        if not chosen and waited:  # otherwise a transfer may still be in flight
            device = min((d for d in ready if ready[d]), key=lambda d: min(map(rules.rank, ready[d])))
            chosen = {device: min(ready[device], key=rules.rank)}
        for device, action in chosen.items():
            orders[device].append(action)
        line.do(chosen.values())
        waited = not chosen
        left -= len(chosen)
    return orders
