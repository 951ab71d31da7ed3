"""Closed-form step time of one pipeline replica.

The latency of one micro-batch, forward and backward, is exact: the longest path over computations and transfers. The
other micro-batches add to it depending on the schedule. F, B and W (the weight-gradient part of B) are the seconds for
which a micro-batch occupies a resource: a device, pipe, uplink or downlink.

    gpipe        latency + (count - 1) × (max F + max B)
    ministages   as gpipe with one stage per device; otherwise the first and last micro-batch are traced
    1f1b         latency + (count - 1) × max (F + B); if count exceeds the w micro-batches that a stage may have in
                 flight, each adds at least that stage's round trip to the end of the pipeline / w
    eager-1f1b   as 1f1b for links; a stage is busy from the first micro-batch's arrival on, and waits for the first
                 and the last gradient only as long as the other micro-batches in flight do not occupy it
    zero-bubble  as 1f1b for links; a device is busy from the first micro-batch's arrival on, and the last input
                 gradient leaves it before the W passes that it may postpone
    interleaved  as 1f1b for links; a device with several stages is busy from the first micro-batch's arrival at its
                 first stage until the last gradient leaves that stage

Parts of a model with local losses do not wait for each other and run ahead as far as their queues allow. The step time
is then that of the slowest part or of the busiest link between parts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from shoal.planners.costs.tensor_parallel import GroupTransfer
from shoal.planners.costs.traffic import Hop, Traffic
from shoal.planners.memory.stage_memory import ALL_AT_A_TIME, RUN_AHEAD

Loads = dict[str, float]
Crossing = Hop | GroupTransfer
After = Sequence[Sequence[tuple[int, float, float]]]
"""See `Traffic.after`."""


class Makespan(NamedTuple):
    """The step time, and the time that one more micro-batch would add."""

    step_s: float
    each_s: float


@dataclass(frozen=True)
class Timing:
    """The costs of one pipeline replica.

    Args:
        devices: the device of each stage.
        forward, backward: seconds per micro-batch for each stage.
        weight: the part of `backward` that is postponed to W; 0 if the backward pass is not split.
        count: micro-batches per step; fractional if the last one is smaller.
        windows: the maximum number of micro-batches in flight at each stage.
        queue: micro-batches that may wait between two parts with local losses.
        busy: (forward, backward) seconds of each stage's busiest device. With tensor parallelism this is less than
            the stage's duration, since members wait for each other. Empty: equal to the duration.
        inside: transfers within tensor-parallel groups, forward and backward.
    """

    devices: Sequence[str]
    forward: Sequence[float]
    backward: Sequence[float]
    weight: Sequence[float]
    traffic: Traffic
    count: float
    windows: Sequence[int]
    queue: int = 8
    busy: Sequence[tuple[float, float]] = ()
    inside: tuple[Sequence[Crossing], Sequence[Crossing]] = ((), ())

    def within(self, part: Sequence[int]) -> Timing:
        """The costs of the stages in `part` only."""
        lists = {
            name: [getattr(self, name)[at] for at in part] for name in ("devices", "forward", "backward", "weight")
        }
        busy = [self.busy[at] for at in part] if self.busy else ()
        windows = [self.windows[at] for at in part]
        return replace(self, traffic=self.traffic.within(part), windows=windows, busy=busy, **lists)

    @property
    def between(self) -> float:
        """Seconds for which a micro-batch occupies the busiest link or queue slot between parts."""
        ways = [load for name, load in self._both.items() if name not in self.devices]
        return max([0.0, *ways, *((hop.seconds + hop.way.latency_s) / self.queue for hop in self.traffic.forward)])

    def gpipe(self) -> Makespan:
        forward, backward = self._loads
        return self._after_first(max(forward.values()) + max(backward.values()))

    def one_f_one_b(self) -> Makespan:
        return self._after_first(max([*self._both.values(), *self._trips]))

    def eager(self) -> Makespan:
        ways = [load for name, load in self._both.items() if name not in self.devices]
        usual = self._after_first(max([0.0, *ways, *self._trips]))
        ends = [usual.step_s]
        for at, window in enumerate(self.windows):
            passes = self.forward[at], self.backward[at]
            away = self._ahead[at] + self._behind[at] - sum(passes)
            waits = [max(0.0, away - (min(window, self.count) - 1.0) * each) for each in passes]
            idle = sum(waits) if window < self.count else max(waits)
            leaving = max(0.0, self._drain - self._behind[at])
            ends.append(self._arrival[at] + self.count * self._both[self.devices[at]] + idle + leaving)
        return Makespan(max(ends), max(usual.each_s, *(self._both[device] for device in self.devices)))

    def zero_bubble(self) -> Makespan:
        device_s = [self._both[device] for device in self.devices]
        ways = {name: load for name, load in self._both.items() if name not in self.devices}
        without = [load - weight for load, weight in zip(device_s, self.weight, strict=True)]
        usual = self._after_first(max([*ways.values(), *self._trips, *without]))
        left = min(self.count, float(len(self.devices)))
        ends = [usual.step_s + self.weight[0]]
        for at, (load, weight) in enumerate(zip(device_s, self.weight, strict=True)):
            done = self._arrival[at] + self.count * load
            ends += [done, done - left * weight + max(0.0, self._behind[0] - self._behind[at]) + self.weight[0]]
        return Makespan(max(ends), max(usual.each_s, *device_s))

    def interleaved(self) -> Makespan:
        ways = {name: load for name, load in self._both.items() if name not in self.devices}
        stages = [f + b for f, b in zip(self.forward, self.backward, strict=True)]
        usual = self._after_first(max([*ways.values(), *stages]))
        ends = [usual.step_s]
        for device in set(self.devices):
            first = self.devices.index(device)
            leaving = max(0.0, self._behind[0] - self._behind[first])
            ends.append(self._arrival[first] + self.count * self._both[device] + leaving)
        return Makespan(max(ends), max(usual.each_s, *(self._both[device] for device in self.devices)))

    def ministages(self) -> Makespan:
        """Trace the first and last micro-batch through the stages. A device finishes a stage before the next."""
        wire = {
            (hop.source, hop.target): hop.nbytes / hop.way.rate
            for hop in (*self.traffic.forward, *self.traffic.backward)
        }
        free: Loads = defaultdict(float)
        came = [(hop.target, hop.seconds) for hop in self.traffic.once]
        first = [max([0.0, *(seconds for target, seconds in came if target == at)]) for at in range(len(self.devices))]
        last, more = list(first), self.count - 1.0

        def work(at: int, each: float, hops: Sequence[tuple[int, float]]) -> None:
            device = self.devices[at]
            begins = max(free[device], first[at])
            free[device] = ends = max(begins + self.count * each, last[at] + each)
            for to, seconds in hops:
                first[to] = max(first[to], begins + each + seconds)
                last[to] = max(last[to], ends + seconds, begins + each + seconds + more * wire.get((at, to), 0.0))

        for at, each in enumerate(self.forward):
            work(at, each, [(later, there) for later, there, _ in self.traffic.after[at]])
        first, last = ([0.0] * len(self.devices) for _ in range(2))
        sources: list[list[tuple[int, float]]] = [[] for _ in self.devices]
        for at, reads in enumerate(self.traffic.after):
            for later, _, back in reads:
                sources[later].append((at, back))
        for at in reversed(range(len(self.devices))):
            work(at, self.backward[at], sources[at])
        ends = [free[self.devices[hop.source]] + hop.seconds for hop in self.traffic.back_once]
        forward, backward = self._loads
        return Makespan(max([*free.values(), *ends]), max(forward.values()) + max(backward.values()))

    def _after_first(self, each: float) -> Makespan:
        return Makespan(self._fill + self._drain + (self.count - 1.0) * each, each)

    @property
    def _trips(self) -> list[float]:
        """Lower bounds on the time per micro-batch from each stage's in-flight limit, with contention on links."""
        crowded = {
            (hop.source, hop.target): hop.way.latency_s + max([0.0, *(self._both[name] for name, _ in hop.way.crosses)])
            for hop in (*self.traffic.forward, *self.traffic.backward)
        }
        after = [
            [(later, crowded.get((at, later), there), crowded.get((later, at), back)) for later, there, back in reads]
            for at, reads in enumerate(self.traffic.after)
        ]
        trips = zip(self._forth(after), self._back(after), self.windows, strict=True)
        return [(ahead + behind) / window for ahead, behind, window in trips if window < self.count]

    @cached_property
    def _ahead(self) -> list[float]:
        return self._forth(self.traffic.after)

    @cached_property
    def _behind(self) -> list[float]:
        return self._back(self.traffic.after)

    def _forth(self, after: After) -> list[float]:
        """For each stage, a micro-batch's time from the start of its forward pass to the end of the last stage's."""
        found = list(self.forward)
        for at in range(len(found) - 1, -1, -1):
            own = found[at]
            for later, there, _ in after[at]:
                found[at] = max(found[at], own + there + found[later])
        return found

    def _back(self, after: After) -> list[float]:
        """For each stage, a micro-batch's time from the last forward pass to the end of its backward pass without W."""
        found = [whole - later for whole, later in zip(self.backward, self.weight, strict=True)]
        for at in range(len(found) - 1, -1, -1):
            own = found[at]
            for later, _, back in after[at]:
                found[at] = max(found[at], found[later] + back + own)
        return found

    @cached_property
    def _arrival(self) -> list[float]:
        """When each stage can start the first micro-batch."""
        found = [0.0] * len(self.forward)
        for hop in self.traffic.once:
            found[hop.target] = max(found[hop.target], hop.seconds)
        for at, own in enumerate(self.forward):
            for later, there, _ in self.traffic.after[at]:
                found[later] = max(found[later], found[at] + own + there)
        return found

    @property
    def _fill(self) -> float:
        """Time until the first micro-batch's forward pass ends; borrowed parameters are sent meanwhile."""
        return max([*self._ahead, *(hop.seconds + self._ahead[hop.target] for hop in self.traffic.once)])

    @property
    def _drain(self) -> float:
        """Time from the last micro-batch's forward pass until all gradients have reached their parameters."""
        return max([*self._behind, *(self._behind[hop.source] + hop.seconds for hop in self.traffic.back_once)])

    @cached_property
    def _loads(self) -> tuple[Mapping[str, float], Mapping[str, float]]:
        """Seconds for which a micro-batch keeps each device, pipe, uplink and downlink busy, forward and backward."""
        forward: Loads = defaultdict(float)
        backward: Loads = defaultdict(float)
        busy = self.busy or zip(self.forward, self.backward, strict=True)
        for device, (ahead, back) in zip(self.devices, busy, strict=True):
            forward[device] += ahead
            backward[device] += back
        cross(forward, (*self.traffic.forward, *self.inside[0]))
        cross(backward, (*self.traffic.backward, *self.inside[1]))
        return forward, backward

    @cached_property
    def _both(self) -> Mapping[str, float]:
        forward, backward = self._loads
        return {name: forward.get(name, 0.0) + backward.get(name, 0.0) for name in {**forward, **backward}}


def cross(loads: Loads, hops: Sequence[Crossing], times: float = 1.0) -> None:
    """Add the busy time that `hops` cause on each link resource to `loads`."""
    for hop in hops:
        for name, capacity in hop.way.crosses:
            loads[name] += times * hop.nbytes / capacity


def makespan(schedule: str, timing: Timing) -> Makespan:
    """The step time under `schedule`; a schedule without a formula is treated as 1f1b."""
    if len(parts := timing.traffic.parts) > 1 and timing.traffic.local:
        step_s = max([timing.count * timing.between, *(makespan(schedule, timing.within(p)).step_s for p in parts)])
        return Makespan(step_s, step_s / timing.count)
    if schedule == "ministages" and len(set(timing.devices)) < len(timing.devices):
        return timing.ministages()
    if schedule in ALL_AT_A_TIME:
        return timing.gpipe()
    if schedule in RUN_AHEAD and len(set(timing.devices)) == len(timing.devices):
        return timing.eager()
    if schedule == "zero-bubble":
        return timing.zero_bubble()
    if schedule == "interleaved" and len(set(timing.devices)) < len(timing.devices):
        return timing.interleaved()
    return timing.one_f_one_b()
