"""The predictions for an epoch of whole-model replicas."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from shoal.core.world import Peer
from shoal.elastic.forecast import EpochForecast
from shoal.elastic.pace import Pace
from shoal.elastic.replicas.assignment import Assignment
from shoal.elastic.replicas.choice import Choice
from shoal.elastic.replicas.delays import with_delays
from shoal.elastic.replicas.tuning import Tuner
from shoal.elastic.reports import Compute
from shoal.runtime.step.batch_shares import DEAD_BAND

STREAMING_SLACK = 3
"""The steps for which a spare of streamed deltas may compute. Evaluations and changes of members would wait for it."""
UPDATE_RESOLUTION = 0.05
"""Times of an update are alike if they differ by less than this share of a step."""


@dataclass(frozen=True, kw_only=True)
class ReplicaForecast(EpochForecast):
    """The forecast for the `choice` that `tuner` has made. `seniority` is as for `with_delays`."""

    tuner: Tuner
    choice: Choice
    seniority: tuple[Peer, ...]
    _update_gains: dict[int, float] = field(default_factory=dict[int, float])

    @classmethod
    def of(cls, tuner: Tuner, assignment: Assignment, me: Peer, compute: Compute) -> ReplicaForecast:
        """The forecast for the member `me`, which has reported `compute`."""
        choice = assignment.choice
        is_compared = len(tuner.speeds) > 1 and me in tuner.speeds
        machines = max(2, len(tuner.by_machine(choice.shares)))
        return cls(
            tuner=replace(tuner, present=choice, delays=choice.delays),
            choice=choice,
            seniority=assignment.seniority or tuple(filter(None, [assignment.host])),
            step_s=choice.step_s,
            compute_s=choice.compute_s,
            stride=choice.stride,
            is_compared=is_compared,
            is_provisional=is_compared and compute.is_rough and not compute.speed,
            lag=choice.period,
            queued_bytes=choice.method.queued_bytes(tuner.sizes, machines),
            flows=choice.method.flows(machines),
            bundle=choice.method.bundle(tuner.sizes, machines),
            outlasts_stalls=bool(choice.period) and len(tuner.by_machine(choice.workers)) > 2,
            can_measure=not assignment.catching_up,
            dispensable=tuple(choice.shares) if choice.period and not tuner.everyone else (),
        )

    def gain_with_speeds(self, speeds: Mapping[Peer, float]) -> float:
        known = self.tuner.speeds
        changed = [peer for peer, speed in speeds.items() if abs(speed - known[peer]) > DEAD_BAND * known[peer]]
        return max((self.tuner.gain(self.choice, peer, speeds[peer]) for peer in changed), default=1.0)

    def gain_with_update(self, peer: Peer, update_s: float) -> float:
        updates = {other: self.tuner.update_s(other) for other in self.tuner.speeds if other != peer}
        tuner = replace(self.tuner, updates=updates | ({peer: update_s} if update_s else {}))
        change = int((tuner.update_s(peer) - self.tuner.update_s(peer)) / (UPDATE_RESOLUTION * self.step_s))
        if change not in self._update_gains:
            self._update_gains[change] = tuner.gain(self.choice, peer, tuner.speeds[peer]) if change else 1.0
        return self._update_gains[change]

    def changes_at(self, paces: Mapping[Peer, Pace], done: int) -> bool:
        tuner = with_delays(self.tuner, paces, done=done, seniority=self.seniority)
        tuner = replace(tuner, steps=tuner.done + tuner.steps - done, done=done)
        return tuner.delays != self.choice.delays and tuner.choose().shares.keys() != self.choice.shares.keys()

    def gain_with_links(self, factor: float) -> float:
        return self.choice.cost_s / self.tuner.with_bandwidths(factor).choose().cost_s

    def slack_s(self) -> float:
        choice = self.choice
        if choice.options is None:
            return 0.0
        window = choice.method.spare_window(self.tuner.sizes, len(choice.workers))
        return (min(window, STREAMING_SLACK) if choice.period else window) * choice.step_s
