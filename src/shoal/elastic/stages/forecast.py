"""The predictions for an epoch of a pool.

The planner takes seconds, so gains are estimated from the plan's loads, as if layers could be divided at will.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from shoal.core.world import Peer
from shoal.elastic.forecast import EpochForecast
from shoal.elastic.link_tests import MAX_PING_BYTES
from shoal.elastic.stages.placement import Placement
from shoal.elastic.stages.pool_plans import step_s

PLANNING_S = 5.0


@dataclass(frozen=True, kw_only=True)
class StageForecast(EpochForecast):
    """The forecast for a pool's plan.

    Args:
        speeds: all members → the FLOP/s that the plan assumes.
        busy_s: the members of the plan → their computing time in a step.
    """

    speeds: Mapping[Peer, float]
    busy_s: Mapping[Peer, float]

    @classmethod
    def of(cls, placement: Placement, me: Peer, *, move_s: float, synchronous: bool) -> StageForecast:
        """The forecast for the member `me`. `move_s` is as in `StageState`, and `synchronous` as for `LocalState`."""
        plan = placement.plan
        seconds = step_s(plan, placement.cluster)
        loads = {} if plan.prediction is None else plan.prediction.loads
        busy_s = {peer: loads[peer].compute_s if peer in loads else seconds for peer in plan.peers}
        return cls(
            speeds={device.name: device.flops for device in placement.cluster.devices},
            busy_s=busy_s,
            step_s=seconds,
            compute_s=busy_s.get(me, 0.0),
            move_s=PLANNING_S + move_s,
            queued_bytes=MAX_PING_BYTES + (loads[me].sent_bytes if me in loads else 0.0),
            can_abort=synchronous,
            dispensable=tuple(peer for peer in placement.cluster.peers if peer not in plan.peers),
        )

    def gain_with_speeds(self, speeds: Mapping[Peer, float]) -> float:
        if all(speeds[peer] == self.speeds[peer] for peer in self.busy_s):
            return 1.0
        busiest_s = max(seconds * self.speeds[peer] / speeds[peer] for peer, seconds in self.busy_s.items())
        balanced_s = self._flops / sum(speeds[peer] for peer in self.busy_s)
        waiting_s = max(0.0, self.step_s - max(self.busy_s.values()))
        return (waiting_s + busiest_s) / (waiting_s + balanced_s)

    def gain_with_links(self, factor: float) -> float:
        balanced_s = self._flops / sum(self.speeds.values())
        return self.step_s / max(balanced_s, self.step_s / factor)

    @property
    def _flops(self) -> float:
        """The FLOPs of a step."""
        return sum(seconds * self.speeds[peer] for peer, seconds in self.busy_s.items())
