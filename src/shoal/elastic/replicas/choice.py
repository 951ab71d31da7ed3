"""The `Tuner`'s result, and its input about the members' states."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from shoal.core.world import Peer
from shoal.mixing.deltas.group_rule import effective_members
from shoal.mixing.pricing.loss_costs import unmeasured
from shoal.mixing.pricing.prices import Deltas, Gradients, Method, method_of


@dataclass(frozen=True, slots=True, kw_only=True)
class Delay:
    """What a member is taken to add to each step; see `shoal.elastic.replicas.delays`.

    Args:
        seconds: 0.0 once it has been cleared, or is to be tried again.
        cost_s: the measured seconds for the progress of one exact step, while it took part.
        until: the step from which the finding no longer holds.
        tries: how often it has been suspected.
        is_cleared: the run was no faster without it.
    """

    seconds: float
    cost_s: float
    until: int
    tries: int
    is_cleared: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """A synchronisation algorithm and batch shares, with their predicted times.

    Args:
        shares: samples of a step; 0 for a spare. Members that it omits are on standby: they get no updates.
        options: the options of the algorithm `adaptive`; None for the algorithm that the job names.
        stride: the job's steps that one step with `shares` covers.
        compute_s, step_s: predicted for such a step, without and with waiting for the network.
        cost_s: predicted seconds for the progress of one exact step, including a share of `setup_s`.
        progress: the fraction of an exact step's progress that each of the job's steps makes.
        setup_s: for how long training waits for the members' states to be made equal.
        delays: those that its times include, or that keep members out.
    """

    shares: Mapping[Peer, int]
    options: Mapping[str, Any] | None
    compute_s: float
    step_s: float
    cost_s: float
    stride: float = 1
    progress: float = 1.0
    setup_s: float = 0.0
    delays: Mapping[Peer, Delay] = field(default_factory=dict[Peer, Delay])

    @property
    def method(self) -> Method:
        """The chosen method. An algorithm that the job names is treated as exact gradients."""
        return Gradients() if self.options is None else method_of(self.options, self.stride)

    @property
    def period(self) -> int:
        """The period of streamed deltas, in the job's steps; 0 with any other method."""
        return math.ceil(self.stride * (self.options or {}).get("period", 0))

    @property
    def overlap(self) -> int:
        """The most of the job's steps from sending a delta to applying its update; 0 with any other method."""
        method = self.method
        return math.ceil(self.stride * method.overlap) if isinstance(method, Deltas) else 0

    @property
    def outline(self) -> object:
        """The aspects of this choice that a user would notice. The owners' chunks follow the links unannounced."""
        return self.shares, self.options and {key: value for key, value in self.options.items() if key != "owners"}

    @property
    def workers(self) -> list[Peer]:
        return [peer for peer, share in self.shares.items() if share]

    def unmeasured(self, *, steps: float, all_weights: bool) -> list[str]:
        """The respects in which `progress` is extrapolated, in a run of so many `steps`."""
        members = effective_members(self.shares.values())
        options = self.method.options
        return unmeasured(options, members=members, steps=steps, stride=self.stride, all_weights=all_weights)


@dataclass(frozen=True, slots=True, kw_only=True)
class Holders:
    """Which members have the run's state, and what that allows.

    Args:
        lacking: members without the current model.
        caught_up: those of them that have earlier weights, from which they can take local steps.
        received: any other of them → the share of a snapshot that it has.
        base_age: the steps that those weights, or that snapshot, lack.
        required: members that must not be put on standby.
        sources: of these members one must take part, because it has the run's history; preferably the first.
        host: it wants the final model, so that is sent to it if it is on standby.
        diverged: the others' models differ, so they must be averaged before gradients can be summed.
        streaming: they have agreed weights nevertheless, from which deltas can go on.
    """

    lacking: frozenset[Peer] = frozenset()
    caught_up: frozenset[Peer] = frozenset()
    received: Mapping[Peer, float] = field(default_factory=dict[Peer, float])
    base_age: int = 0
    required: frozenset[Peer] = frozenset()
    sources: tuple[Peer, ...] = ()
    host: Peer | None = None
    diverged: bool = False
    streaming: bool = False

    def missing_share(self, peer: Peer) -> float:
        """The share of a snapshot that `peer` must still receive before it can take local steps."""
        return 1 - self.received.get(peer, 0.0) if peer in self.lacking - self.caught_up else 0.0
