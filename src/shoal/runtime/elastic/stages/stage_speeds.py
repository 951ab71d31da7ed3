"""The speeds by which a pool places its cuts: first the members' own estimates, then timings of their stages.

Each stage's computing time is compared with the plan's prediction. That also corrects whatever the cost model has wrong
about its layers, such as an output head that is more efficient than the blocks.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from statistics import geometric_mean

from shoal.core.world import Peer
from shoal.runtime.elastic.stages.placement import Machine, Placement

ESTIMATE_ERROR = 1.6
"""Estimates within this factor of each other are taken to be of equal machines. Those of one core differ by as much
when another thread shares its execution units."""
LEAST_STEPS = 3
LEAST_SPREAD = 0.12
NOISE = 0.36
"""Stages are replanned if their errors differ by `LEAST_SPREAD`, and by more than the noise of their mean. A single
step's is `NOISE`."""
PLANNING_S = 5.0
PAYBACK = 1.5
"""The remaining steps must save this multiple of the time to plan and move layers."""
MOST_CORRECTIONS = 2
"""For the same members."""


def with_agreed_speeds(
    machines: Mapping[Peer, Machine], known: Mapping[Peer, float], *, estimated: bool
) -> dict[Peer, Machine]:
    """`machines` with the speeds to plan for.

    Args:
        known: `StageSpeeds.known` of the member that plans.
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


class StageSpeeds:
    """Every member of a plan keeps the same `known` speeds.

    Args:
        adapts: correct the speeds under any kind of plan, and any number of times.
    """

    def __init__(self, *, adapts: bool = False) -> None:
        self._adapts = adapts
        self.known: dict[Peer, float] = {}
        """Member → FLOP/s."""
        self._placement: Placement | None = None
        self._seconds: dict[Peer, float] = {}
        self._steps = 0
        self._reported_step: int | None = None
        self._corrections = 0

    def begin(self, placement: Placement) -> None:
        """An epoch begins."""
        if self._placement is None or self._placement.plan.peers != placement.plan.peers:
            self._corrections = 0
        self._placement = placement
        self.known = {device.name: device.flops for device in placement.cluster.devices}
        self._seconds = {}
        self._steps = 0
        self._reported_step = None

    def corrects(self, step: int, computing_s: Mapping[Peer, float], *, steps_left: int, move_s: float) -> bool:
        """Add the members' computing times since the last report. True if `known` has changed enough for a new plan.

        An epoch's first report is left out, since it includes warm-up and earlier plans.
        """
        before = self._reported_step
        self._reported_step = step
        if before is None or (self._corrections >= MOST_CORRECTIONS and not self._adapts):
            return False
        self._steps += step - before
        for peer, seconds in computing_s.items():
            self._seconds[peer] = self._seconds.get(peer, 0.0) + seconds
        factors = self._factors()
        if self._steps < LEAST_STEPS or not factors:
            return False
        spread = max(factors.values()) / min(factors.values()) - 1.0
        if spread < max(LEAST_SPREAD, NOISE / math.sqrt(self._steps)):
            return False
        busy_s = [self._seconds[peer] / self._steps for peer in factors]
        saved_s = steps_left * (max(busy_s) - sum(busy_s) / len(busy_s))
        if saved_s < PAYBACK * (PLANNING_S + move_s):
            return False
        usual = geometric_mean(factors.values())  # so that speeds stay comparable with a newcomer's estimate
        self.known |= {peer: self.known[peer] * factor / usual for peer, factor in factors.items()}
        self._corrections += 1
        self._seconds = {}
        self._steps = 0
        return True

    def _factors(self) -> dict[Peer, float]:
        """How many times faster than predicted each stage has computed; empty if cuts cannot be moved."""
        plan = None if self._placement is None else self._placement.plan
        if plan is None or plan.prediction is None:
            return {}
        if not self._adapts and (plan.pooled or len(plan.routes) == len(plan.peers)):
            return {}
        predicted = {peer: plan.prediction.loads[peer].compute_s for peer in plan.peers}
        if not all(predicted[peer] > 0 and 0 < self._seconds.get(peer, 0.0) < float("inf") for peer in plan.peers):
            return {}
        return {peer: predicted[peer] * self._steps / self._seconds[peer] for peer in plan.peers}
