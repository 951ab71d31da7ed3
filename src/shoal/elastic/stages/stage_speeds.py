"""The speeds by which a pool places its cuts: first the members' own estimates, then timings of their stages.

Each stage's computing time is compared with the plan's prediction. That also corrects whatever the cost model has wrong
about its layers, such as an output head that is more efficient than the blocks.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from statistics import geometric_mean, median
from typing import NamedTuple

from shoal.core.world import Peer
from shoal.elastic.speed import KEPT_TIMINGS
from shoal.elastic.stages.machines import PoolMachine
from shoal.elastic.stages.placement import Placement
from shoal.runtime.step.batch_shares import DEAD_BAND

ESTIMATE_ERROR = 1.6
"""Estimates within this factor of each other are taken to be of equal machines. Those of one core differ by as much
when another thread shares its execution units."""
LEAST_STEPS = 3
LEAST_REPORTS = 3
"""A speed is the median of the reports of the last `KEPT_TIMINGS` steps, or else of this many."""
NOISE = 0.36
"""Speeds are corrected if the stages' errors differ by `DEAD_BAND`, and by more than the noise of their mean. A single
step's is `NOISE`."""


def with_agreed_speeds(
    machines: Mapping[Peer, PoolMachine], known: Mapping[Peer, float], *, estimated: bool
) -> dict[Peer, PoolMachine]:
    """`machines` with the speeds to plan for.

    Args:
        known: `StageTimes.speeds` in the last epoch.
        estimated: the members' devices state rough measurements, rather than the speeds of a cluster file.
    """
    speeds = {peer: flops for peer, flops in known.items() if peer in machines and 0 < flops < math.inf}
    for peer in sorted(machines.keys() - speeds.keys()):
        own = machines[peer].device.flops
        alike = [other for other in speeds if 1 / ESTIMATE_ERROR < machines[other].device.flops / own < ESTIMATE_ERROR]
        speeds[peer] = speeds[alike[0]] if estimated and alike else own
    return {
        peer: replace(machine, device=replace(machine.device, flops=speeds[peer])) for peer, machine in machines.items()
    }


class _Interval(NamedTuple):
    """The `steps` between two progress reports, and how many times faster than predicted each stage has computed."""

    steps: int
    factors: Mapping[Peer, float]


class StageTimes:
    """The timings of the stages in one epoch. They come with the progress reports, so all stages have the same.

    Args:
        adapts: correct the speeds under any kind of plan, not only if it has cuts.
    """

    def __init__(self, placement: Placement, *, adapts: bool) -> None:
        plan = placement.plan
        self._planned = {device.name: device.flops for device in placement.cluster.devices}
        has_cuts = not plan.pooled and len(plan.routes) < len(plan.peers)
        loads = plan.prediction.loads if plan.prediction is not None and (adapts or has_cuts) else {}
        self._predicted_s = {peer: loads[peer].compute_s for peer in plan.peers if peer in loads}
        self._intervals = deque[_Interval]()
        self._reported_step: int | None = None

    def add(self, step: int, computing_s: Mapping[Peer, float]) -> None:
        """Record the members' computing times since the last report. The first report is left out, since it includes
        warm-up and earlier plans."""
        before = self._reported_step
        self._reported_step = step
        predicted_s = self._predicted_s
        are_valid = all(predicted_s[peer] > 0 and 0 < computing_s.get(peer, 0.0) < math.inf for peer in predicted_s)
        if before is None or step <= before or not predicted_s or not are_valid:
            return
        factors = {peer: seconds / computing_s[peer] for peer, seconds in predicted_s.items()}
        usual = geometric_mean(factors.values())  # so that speeds stay comparable with a newcomer's estimate
        self._intervals.append(_Interval(step - before, {peer: factor / usual for peer, factor in factors.items()}))
        while len(self._intervals) > LEAST_REPORTS and self._steps - self._intervals[0].steps >= KEPT_TIMINGS:
            self._intervals.popleft()

    @property
    def speeds(self) -> dict[Peer, float]:
        """Member → FLOP/s: those of the plan, unless the timings clearly differ."""
        if self._steps < LEAST_STEPS:
            return self._planned
        factors = {peer: median(each.factors[peer] for each in self._intervals) for peer in self._predicted_s}
        spread = max(factors.values()) / min(factors.values()) - 1.0
        if spread < max(DEAD_BAND, NOISE / math.sqrt(self._steps)):
            return self._planned
        return self._planned | {peer: self._planned[peer] * factor for peer, factor in factors.items()}

    @property
    def _steps(self) -> int:
        return sum(each.steps for each in self._intervals)
