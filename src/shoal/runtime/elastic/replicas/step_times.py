"""The measured speeds and links of whole-model replicas, from which the time of a step is predicted."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Protocol

from shoal.core.network.measured import MeasuredLinks, all_to_all_byte_s
from shoal.core.plan import Plan
from shoal.core.world import Peer
from shoal.mixing.prices import Group, Sizes


class ComputeTimes(Protocol):
    """A member's time for a number of samples while it has this `speed`: a `PassCost`, or the replay of a plan."""

    @property
    def speed(self) -> float: ...
    def seconds(self, samples: float, /) -> float: ...


@dataclass(frozen=True, kw_only=True)
class StepTimes:
    """`shares` are each member's samples in a step; a member with none is a spare.

    Args:
        speeds: samples per second of each member in full passes, in the order of peers; 0.0: not known.
        costs: of the members whose passes have a fixed cost. They are scaled to `speeds`.
        machines: member → its machine, whose uplink it shares; by default each has its own.
        byte_s: member → the computing time that it loses for each byte that it sends or receives.
    """

    plan: Plan
    micro: int
    speeds: Mapping[Peer, float]
    links: MeasuredLinks
    costs: Mapping[Peer, ComputeTimes] = field(default_factory=dict[Peer, ComputeTimes])
    machines: Mapping[Peer, str] = field(default_factory=dict[Peer, str])
    byte_s: Mapping[Peer, float] = field(default_factory=dict[Peer, float])

    @cached_property
    def sizes(self) -> Sizes:
        return Sizes(self.plan.blocks)

    @cached_property
    def _groups(self) -> dict[object, Group]:
        return {}

    @cached_property
    def _byte_times(self) -> dict[object, float]:
        return {}

    def speed_of(self, peer: Peer) -> float:
        """A member that has not been measured is taken for an average one."""
        if self.speeds[peer] > 0:
            return self.speeds[peer]
        known = [speed for speed in self.speeds.values() if speed > 0]
        return sum(known) / len(known) if known else 1.0

    def seconds(self, peer: Peer, samples: float) -> float:
        """The time in which `peer` computes these samples of a step."""
        if samples and peer in self.costs:
            cost = self.costs[peer]
            samples = cost.seconds(samples) * cost.speed
        return samples / self.speed_of(peer)

    def speeds_with(self, shares: Mapping[Peer, int]) -> dict[Peer, float]:
        """The samples per second that each member attains with its share, measured or not."""
        slowed = [peer for peer in self.costs if shares.get(peer)]
        speeds = {peer: self.speed_of(peer) for peer in self.speeds}
        return speeds | {peer: shares[peer] / self.seconds(peer, shares[peer]) for peer in slowed}

    def step_bytes(self, codec: str) -> int:
        """The size of one encoded gradient."""
        return self.sizes.total(codec)

    def compute_s(self, shares: Mapping[Peer, int]) -> float:
        return max(self.seconds(peer, share) for peer, share in shares.items())

    def by_machine(self, peers: Iterable[Peer]) -> list[list[Peer]]:
        machines: dict[str, list[Peer]] = {}
        for peer in peers:
            machines.setdefault(self.machines.get(peer) or peer, []).append(peer)
        return [*machines.values()]

    def group(self, shares: Mapping[Peer, int]) -> Group:
        """For the price of a `Method`."""
        key = tuple(shares.items())
        if key not in self._groups:
            workers = [peer for peer in shares if shares[peer]]
            self._groups[key] = Group(
                sizes=self.sizes,
                links=self.links,
                machines=self.by_machine(workers),
                spares=[peer for peer in shares if not shares[peer]],
                compute_s=self.compute_s(shares),
                last_pass_s=min(self.seconds(peer, (shares[peer] - 1) % self.micro + 1) for peer in workers),
                byte_s=self.byte_s,
            )
        return self._groups[key]

    def all_to_all_byte_s(self, senders: Sequence[Peer], receivers: Sequence[Peer]) -> float:
        key = tuple(senders), tuple(receivers)
        if key not in self._byte_times:
            self._byte_times[key] = all_to_all_byte_s(self.links, senders, receivers)
        return self._byte_times[key]
