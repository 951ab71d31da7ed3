"""Simulate a schedule: whether it finishes, how long it takes, and how many micro-batches each stage holds.

Only the order is modelled. A device runs one action at a time, and an action waits for its inputs: F for the F of the
stages that it reads, B or I for the B or I of the stages that return it a gradient. Transfers take no device time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from operator import itemgetter
from typing import NamedTuple

from shoal.errors import UserError
from shoal.schedule._protocol import Action, ActionKind
from shoal.schedule._stages import After, Stages, inverse

Transfer = Callable[[int, int], float]
Arrival = Callable[[int, int, int, float], float]
"""(source stage, target stage, micro-batch, time sent) → time of arrival. It is called in order of time."""


class Timed(NamedTuple):
    """An action of a device, from `start` to `stop` in seconds."""

    start: float
    stop: float
    device: str
    action: Action


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay:
    """The result of `replay`.

    Args:
        makespan: seconds from the first start to the last stop.
        busy: device → its total compute time.
        in_flight: the peak number of micro-batches whose activations each stage holds: from F until B or W.
        order: all actions by start time, each after its inputs.
    """

    makespan: float
    busy: Mapping[str, float]
    in_flight: tuple[int, ...]
    order: tuple[Timed, ...]

    def bubble(self, device: str) -> float:
        """The fraction of the makespan in which `device` is idle."""
        return 1.0 - self.busy[device] / self.makespan if self.makespan else 0.0


def replay(
    actions: Mapping[str, Sequence[Action]],
    devices: Sequence[str],
    microbatches: int,
    *,
    seconds: Callable[[Action], float],
    transfer: Transfer | None = None,
    wire: Transfer | None = None,
) -> Replay:
    """Validate `actions`, and run each as early as its device and its inputs allow.

    `seconds` is called once per action; `transfer` and `wire` once per direction for each pair of connected stages on
    different devices.

    Args:
        actions: each device's actions, in order.
        devices: the device of each stage.
        seconds: the duration of an action.
        transfer: (source stage, target stage) → seconds to send an activation or gradient; 0 if None.
        wire: the part of that time for which the link is occupied and the next transfer must wait: bytes over
            bandwidth, without latency; 0 if None.

    Raises:
        UserError: an action is missing, repeated, on the wrong device or out of order; or the schedule deadlocks. The
            message names device, stage and micro-batch.
        ValueError: a duration is negative or NaN.
    """
    in_flight, stages = check(actions, devices, microbatches), Stages.of(devices)
    links = {
        (source, target): [
            _valid(cost(source, target), f"stage {source} to stage {target}") if cost else 0.0
            for cost in (transfer, wire)
        ]
        for targets in (stages.after, inverse(stages.returning))
        for source in range(len(stages))
        for target in targets[source]
        if stages[source] != stages[target]
    }
    free = dict.fromkeys(links, 0.0)

    def arrival(source: int, target: int, _: int, sent: float) -> float:
        if (source, target) not in links:
            return sent
        start, (delay, occupied) = max(sent, free[source, target]), links[source, target]
        free[source, target] = start + occupied
        return start + delay

    run = Execution(actions, [stages] * microbatches, lambda _, action: _valid(seconds(action), action), arrival)
    run.finish()
    order = tuple(sorted(run.started, key=itemgetter(0)))  # stable, so inputs stay before their consumers
    return Replay(makespan=max(run.clock.values(), default=0.0), busy=run.busy, in_flight=in_flight, order=order)


class Execution:
    """A discrete-event simulation of valid orders, in which F precedes B or I, and I precedes W, on each device.

    Args:
        orders: each device's actions.
        paths: for each micro-batch, the device of each stage. All have the same dependencies.
        seconds: (device, action) → its duration.

    Attributes:
        clock: device → when it is next free; may be raised before `finish` to delay its start.
        busy: device → its total compute time.
        started: the actions, each after its inputs.
    """

    def __init__(
        self,
        orders: Mapping[str, Sequence[Action]],
        paths: Sequence[Stages],
        seconds: Callable[[str, Action], float],
        arrival: Arrival,
    ) -> None:
        self._orders, self._paths, self._seconds, self._arrival = orders, paths, seconds, arrival
        after, returning = (paths[0].after, paths[0].returning) if paths else ((), ())
        self._sources: Mapping[bool, After] = {True: inverse(after), False: returning}  # by "is it a forward pass"
        self._targets: Mapping[bool, After] = {True: after, False: inverse(returning)}
        self._arrived: dict[tuple[bool, int, int], dict[int, float]] = defaultdict(dict)
        self._done, self._running = dict.fromkeys(orders, 0), set[str]()
        self._ends: list[tuple[float, str, Action]] = []
        self.clock, self.busy = dict.fromkeys(orders, 0.0), dict.fromkeys(orders, 0.0)
        self.started: list[Timed] = []

    def finish(self) -> None:
        """Run all actions.

        Raises:
            UserError: the orders deadlock.
        """
        for device in self._orders:
            self._start_next(device)
        while self._ends:
            now, device, action = heappop(self._ends)
            self.clock[device] = now
            self._done[device] += 1
            self._running.remove(device)
            forward, source, m = action.kind == "F", action.stage, action.microbatch
            for target in () if action.kind == "W" else self._targets[forward][source]:
                self._arrived[forward, target, m][source] = self._arrival(source, target, m, now)
                self._start_next(self._paths[m][target])
            self._start_next(device)
        if blocked := sorted(device for device, order in self._orders.items() if self._done[device] < len(order)):
            raise UserError(f"the schedule cannot end: {'; '.join(map(self._blocker, blocked))}", key="plan.schedule")

    def _start_next(self, device: str) -> None:
        """Start the device's next action if it is idle and all inputs have been sent."""
        order, done = self._orders[device], self._done[device]
        if device in self._running or done == len(order):
            return
        action = order[done]
        forward = action.kind == "F"
        arrived = self._arrived[forward, action.stage, action.microbatch]
        if len(arrived) == len(self._sources[forward][action.stage]):
            start, duration = max([self.clock[device], *arrived.values()]), self._seconds(device, action)
            self.busy[device] += duration
            self.started.append(Timed(start, start + duration, device, action))
            self._running.add(device)
            heappush(self._ends, (start + duration, device, action))

    def _blocker(self, device: str) -> str:
        """Describe the input that a deadlocked device waits for."""
        action = self._orders[device][self._done[device]]
        forward, stage, m = action.kind == "F", action.stage, action.microbatch
        needed = next(k for k in self._sources[forward][stage] if k not in self._arrived[forward, stage, m])
        return (
            f"device {device!r} at {action.kind} of stage {stage}, micro-batch {m} waits "
            f"for {'F' if forward else 'B or I'} of stage {needed} by device {self._paths[m][needed]!r}"
        )


def _valid(duration: float, of: object) -> float:
    if not duration >= 0.0:  # NaN, too
        raise ValueError(f"{of} takes {duration!r} seconds")
    return duration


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
