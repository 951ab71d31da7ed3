"""Check that a schedule runs every micro-batch at every stage: once, in order and on the right device."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from shoal.errors import UserError
from shoal.schedule._protocol import Action, ActionKind


def check(actions: Mapping[str, Sequence[Action]], devices: Sequence[str], microbatches: int) -> tuple[int, ...]:
    """Check each device's order on its own; `replay` detects deadlocks between devices.

    A stage processes a micro-batch with F and B, or with F, I and W.

    Returns:
        The peak number of micro-batches whose activations each stage holds: from F until B or W.

    Raises:
        UserError: names device, stage and micro-batch.
    """
    if strangers := sorted(actions.keys() - set(devices)):
        raise UserError(f"device {strangers[0]!r} has actions, but no stage", key="plan.schedule")
    stages = [_Stage(number, device, microbatches) for number, device in enumerate(devices)]
    for device, mine in actions.items():
        for action in mine:
            if not 0 <= action.stage < len(stages):
                raise UserError(
                    f"device {device!r}: there is no stage {action.stage}, only {len(stages)} from 0",
                    key="plan.schedule",
                )
            stage = stages[action.stage]
            if stage.device != device:
                raise stage.error(action, f"is done by device {device!r}")
            stage.do(action)
    for stage in stages:
        stage.check_complete()
    return tuple(stage.most for stage in stages)


class _Stage:
    """One stage's progress. Micro-batches run in order, so counters describe it fully."""

    def __init__(self, number: int, device: str, microbatches: int) -> None:
        self.number, self.device, self.all = number, device, range(microbatches)
        self.forwards = self.backwards = self.weights = 0
        self.split: list[int] = []  # micro-batches whose backward pass is I and W
        self.held = self.most = 0

    def do(self, action: Action) -> None:
        kind = action.kind
        if kind == "F":
            self._in_turn(action, self.all, self.forwards, len(self.all))
            self.forwards += 1
            self.held += 1
            self.most = max(self.most, self.held)
        elif kind in ("B", "I"):
            self._in_turn(action, self.all, self.backwards, self.forwards)
            self.backwards += 1
            if kind == "I":
                self.split.append(action.microbatch)
            else:
                self.held -= 1
        elif kind == "W":
            self._in_turn(action, self.split, self.weights, len(self.split))
            self.weights += 1
            self.held -= 1
        else:
            raise self.error(action, "is not an action; the kinds are F, B, I and W")

    def _in_turn(self, action: Action, order: Sequence[int], done: int, stop: int) -> None:
        """Require `action` to be for micro-batch ``order[done]``, with `done` below `stop`."""
        m = action.microbatch
        if done < stop and m == order[done]:
            return
        if m not in order and action.kind == "W":
            raise self.error(action, "comes without an I before it")
        if m not in order:
            raise self.error(action, f"is out of range: the micro-batches are 0 to {len(order) - 1}")
        if m in order[:done]:
            raise self.error(action, "comes twice")
        if m != order[done]:
            raise self.error(action, f"comes before that of micro-batch {order[done]}")
        raise self.error(action, "comes before its F")

    def check_complete(self) -> None:
        kinds: dict[ActionKind, tuple[int, Sequence[int]]] = {
            "F": (self.forwards, self.all),
            "B": (self.backwards, self.all),
            "W": (self.weights, self.split),
        }
        for kind, (done, order) in kinds.items():
            if done < len(order):
                raise self.error(Action(kind, self.number, order[done]), "is missing")

    def error(self, action: Action, problem: str) -> UserError:
        where = f"device {self.device!r}, stage {action.stage}, micro-batch {action.microbatch}"
        return UserError(f"{where}: {action.kind} {problem}", key="plan.schedule")
