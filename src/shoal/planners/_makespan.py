"""How long a step of one route lasts, by formula.

One micro-batch's way through the route, forward and back, is followed exactly (longest path over computations and
transfers). The others add to it as the schedule lets them; a resource is a device, a pipe, an uplink or a downlink,
and F, B and W (the part of B that makes gradients of weights) are the seconds for which a micro-batch uses it:

    gpipe        way + (count - 1) × (max F + max B)
    ministages   the same for one stage on each device; else the first and the last micro-batch are followed
    1f1b         way + (count - 1) × max (F + B); a stage that may have w micro-batches in flight adds at least
                 its round trip to the end of the route and back / w, if the step has more than w
    zero-bubble  the same for links; a device is used from the first micro-batch's arrival on, without a pause, and the
                 way back, which waits for no W, begins when it has left what W it may leave for later
    interleaved  the same for links; a device with several stages is used from the first micro-batch's arrival at its
                 first stage until the last one's gradient leaves there, without a pause

Parts of a model that learn by losses of their own do not wait for each other, and are ahead by as much as their queues
hold. So a step lasts as long as that of the slowest part, or as the busiest way between two of them is used.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from shoal.planners._stage_memory import ALL_AT_A_TIME
from shoal.planners._tensor_parallel import Handed
from shoal.planners._traffic import Hop, Traffic

Loads = dict[str, float]
Crossing = Hop | Handed
After = Sequence[Sequence[tuple[int, float, float]]]
"""As `Traffic.after`."""


class Makespan(NamedTuple):
    """Seconds of a step, and what a further micro-batch would add."""

    step_s: float
    each_s: float


@dataclass(frozen=True)
class Timing:
    """A route under one schedule.

    Args:
        devices: of each stage.
        forward, backward: seconds of each stage for a micro-batch.
        weight: the part of `backward` that waits for W; 0 where it is not split.
        count: micro-batches; the last may be a smaller one.
        windows: of each stage, how many it may have in flight.
        queue: micro-batches that may wait between two parts.
        busy: of each stage the seconds, forward and backward, for which a micro-batch keeps its busiest device; less
            than it takes there, where several devices wait for each other. Empty: as long.
        inside: what these send each other, forward and backward.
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
        """Of these stages alone."""
        lists = {
            name: [getattr(self, name)[at] for at in part] for name in ("devices", "forward", "backward", "weight")
        }
        busy = [self.busy[at] for at in part] if self.busy else ()
        windows = [self.windows[at] for at in part]
        return replace(self, traffic=self.traffic.within(part), windows=windows, busy=busy, **lists)

    @property
    def between(self) -> float:
        """Seconds for which a micro-batch uses the busiest way between parts, or holds a place in a queue."""
        ways = [load for name, load in self._both.items() if name not in self.devices]
        return max([0.0, *ways, *((hop.seconds + hop.way.latency_s) / self.queue for hop in self.traffic.forward)])

    def gpipe(self) -> Makespan:
        forward, backward = self._loads
        return self._after_first(max(forward.values()) + max(backward.values()))

    def one_f_one_b(self) -> Makespan:
        return self._after_first(max([*self._both.values(), *self._trips]))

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
        """Of the first and the last micro-batch it is followed when they come to each stage. A device is done with all
        at one of its stages before it begins the next."""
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
        """What a further micro-batch adds at least, since a stage may only have so many in flight. Meanwhile others are
        on their ways, too, and share uplinks and downlinks with it."""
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
        """Of one micro-batch: from the start of a stage's forward pass until the route's last one is done."""
        found = list(self.forward)
        for at in range(len(found) - 1, -1, -1):
            own = found[at]
            for later, there, _ in after[at]:
                found[at] = max(found[at], own + there + found[later])
        return found

    def _back(self, after: After) -> list[float]:
        """Of one micro-batch: from the end of the route's last forward pass until a stage's backward pass is done, but
        for its W."""
        found = [whole - later for whole, later in zip(self.backward, self.weight, strict=True)]
        for at in range(len(found) - 1, -1, -1):
            own = found[at]
            for later, _, back in after[at]:
                found[at] = max(found[at], found[later] + back + own)
        return found

    @cached_property
    def _arrival(self) -> list[float]:
        """Of the first micro-batch: when a stage's forward pass can start."""
        found = [0.0] * len(self.forward)
        for hop in self.traffic.once:
            found[hop.target] = max(found[hop.target], hop.seconds)
        for at, own in enumerate(self.forward):
            for later, there, _ in self.traffic.after[at]:
                found[later] = max(found[later], found[at] + own + there)
        return found

    @property
    def _fill(self) -> float:
        """From the start of the step until the first micro-batch's last forward pass; parameters travel meanwhile."""
        return max([*self._ahead, *(hop.seconds + self._ahead[hop.target] for hop in self.traffic.once)])

    @property
    def _drain(self) -> float:
        """From the last micro-batch's last forward pass until all gradients are where their parameters are."""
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
    """Add to `loads` for how long these hops use everything on their ways."""
    for hop in hops:
        for name, capacity in hop.way.crosses:
            loads[name] += times * hop.nbytes / capacity


def makespan(schedule: str, timing: Timing) -> Makespan:
    """Of `timing` under the schedule of this name; one that has no formula counts as 1f1b."""
    if len(parts := timing.traffic.parts) > 1 and timing.traffic.local:
        step_s = max([timing.count * timing.between, *(makespan(schedule, timing.within(p)).step_s for p in parts)])
        return Makespan(step_s, step_s / timing.count)
    if schedule == "ministages" and len(set(timing.devices)) < len(timing.devices):
        return timing.ministages()
    if schedule in ALL_AT_A_TIME:
        return timing.gpipe()
    if schedule == "zero-bubble":
        return timing.zero_bubble()
    if schedule == "interleaved" and len(set(timing.devices)) < len(timing.devices):
        return timing.interleaved()
    return timing.one_f_one_b()
