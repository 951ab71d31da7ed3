"""A layout's predictions for an epoch, which the monitor uses: what the decision has assumed, and what a new one would
gain."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass

from shoal.core.world import Peer
from shoal.elastic.pace import Pace


@dataclass(frozen=True, kw_only=True)
class EpochForecast(ABC):
    """The predictions for one epoch, as one member needs them.

    Args:
        step_s, compute_s: a step, and the part of it that is not a wait for the network.
        stride: the job's steps that such a step covers.
        move_s: for how long new shares or cuts would stop training, apart from the members' agreement.
        is_compared: this member's own passes are weighed against those of others.
        is_provisional: the decision has lacked this member's speed, and is made again once that is known.
        lag: the steps whose updates may be under way. If there are any, an interrupted step still counts.
        queued_bytes: what a link may have to deliver before a further message.
        flows: the transfers that share a worker's uplink throughout a step.
        bundle: the steps whose waits for the network all fall into one of them.
        outlasts_stalls: the steps go on for a while without a member that has stalled.
        can_abort: a step may be given up without losing earlier ones.
        can_measure: measuring the links would interrupt no transfer.
        dispensable: the members that steps or checkpoints wait for, although the run could go on without them at once.
    """

    step_s: float
    compute_s: float
    stride: float = 1
    move_s: float = 0.0
    is_compared: bool = False
    is_provisional: bool = False
    lag: int = 0
    queued_bytes: float = 0.0
    flows: int = 1
    bundle: int = 1
    outlasts_stalls: bool = False
    can_abort: bool = True
    can_measure: bool = True
    dispensable: tuple[Peer, ...] = ()

    def seconds(self, steps: float) -> float:
        """The predicted time for this number of the job's `steps`."""
        return steps * self.step_s / self.stride

    @abstractmethod
    def gain_with_speeds(self, speeds: Mapping[Peer, float]) -> float:
        """How many times faster a new decision would be than the present one, if these members have these speeds.
        Within the noise of a measurement, that is 1."""

    @abstractmethod
    def gain_with_links(self, factor: float) -> float:
        """How many times faster the run could be on links that are `factor` times as fast."""

    def gain_with_update(self, peer: Peer, update_s: float) -> float:
        """As `gain_with_speeds`, if that member's update takes this long; 0.0 stands for an unknown time."""
        return 1.0

    def changes_at(self, paces: Mapping[Peer, Pace], done: int) -> bool:
        """Whether a new decision would differ, now that `done` steps are done, at these `paces`."""
        return False

    def slack_s(self) -> float:
        """The time that this member, as a spare, may compute without delaying a step."""
        return 0.0
