"""The measured speeds and links of whole-model replicas, from which their shares and times follow."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from shoal.cluster.pass_cost import PassCost
from shoal.core.network.measured import LinkTable, MeasuredLinks
from shoal.core.plan import Plan
from shoal.core.world import Peer
from shoal.mixing.pricing.group_links import Group, Network, Sizes
from shoal.mixing.pricing.subsets import Shares, SubsetSearch
from shoal.runtime.step.batch_shares import DEAD_BAND


@dataclass(frozen=True, kw_only=True)
class StepTimes(SubsetSearch):
    """The members of an elastic run as a `SubsetSearch` sees them. A member with a share of 0 is a spare.

    Args:
        speeds: samples per second of each member in full passes, in the order of peers; 0.0: not known.
        costs: of the members whose passes have a fixed cost. They are scaled to `speeds`.
        updates: member → the seconds of its optimizer's step, where that is known.
        machines: member → its machine, whose uplink it shares; by default each has its own.
        byte_s: member → the computing time that it loses for each byte that it sends or receives.
        memory_byte_s: member → its time for a byte of its memory, where that is known.
        everyone: each member has its own data, so it gets a sample even if the batch has to grow.
    """

    plan: Plan
    micro: int
    speeds: Mapping[Peer, float]
    links: MeasuredLinks
    costs: Mapping[Peer, PassCost] = field(default_factory=dict[Peer, PassCost])
    updates: Mapping[Peer, float] = field(default_factory=dict[Peer, float])
    machines: Mapping[Peer, str] = field(default_factory=dict[Peer, str])
    byte_s: Mapping[Peer, float] = field(default_factory=dict[Peer, float])
    memory_byte_s: Mapping[Peer, float] = field(default_factory=dict[Peer, float])
    everyone: bool = False
    dead_band: float = DEAD_BAND

    @cached_property
    def sizes(self) -> Sizes:
        return Sizes(self.plan.blocks)

    @cached_property
    def table(self) -> LinkTable:
        return LinkTable(self.links, [*self.speeds])

    @cached_property
    def _networks(self) -> dict[object, Network]:
        return {}

    @cached_property
    def _seconds(self) -> dict[tuple[Peer, float], float]:
        return {}

    @cached_property
    def _usual_speed(self) -> float:
        known = [speed for speed in self.speeds.values() if speed > 0]
        return sum(known) / len(known) if known else 1.0

    def speed_of(self, peer: Peer) -> float:
        """A member that has not been measured is taken for an average one."""
        return self.speeds[peer] if self.speeds[peer] > 0 else self._usual_speed

    @cached_property
    def _shortest_update_s(self) -> float:
        return min(self.updates.values(), default=0.0)

    def update_s(self, peer: Peer) -> float:
        """One that has not been measured takes as long as the shortest, or as its FLOPs."""
        if peer in self.updates:
            return self.updates[peer]
        return max(self._shortest_update_s, self.sizes.update_flops * self._flop_s([peer]))

    def seconds(self, peer: Peer, samples: float) -> float:
        if (seconds := self._seconds.get((peer, samples))) is None:
            seconds = self._passes_s(peer, samples) + self.update_s(peer) if samples else 0.0
            self._seconds[peer, samples] = seconds
        return seconds

    def _passes_s(self, peer: Peer, samples: float) -> float:
        cost = self.costs.get(peer)
        return (samples if cost is None else cost.seconds(samples) * cost.speed) / self.speed_of(peer)

    def link(self, sender: Peer, receiver: Peer) -> tuple[float, float]:
        return self.links[sender][receiver]

    def speeds_with(self, shares: Shares) -> dict[Peer, float]:
        """The samples per second that each member attains with its share, measured or not."""
        slowed = [peer for peer, share in shares.items() if share and (peer in self.costs or self.update_s(peer))]
        speeds = {peer: self.speed_of(peer) for peer in self.speeds}
        return speeds | {peer: shares[peer] / self.seconds(peer, shares[peer]) for peer in slowed}

    @cached_property
    def batch(self) -> int:
        planned_size = sum(route.share for route in self.plan.routes)
        return max(planned_size, len(self.speeds)) if self.everyone else planned_size

    def step_bytes(self, codec: str) -> int:
        """The size of one encoded gradient."""
        return self.sizes.total(codec)

    def compute_s(self, shares: Shares) -> float:
        return max(self.seconds(peer, share) for peer, share in shares.items())

    def by_machine(self, peers: Iterable[Peer]) -> list[list[Peer]]:
        machines: dict[str, list[Peer]] = {}
        for peer in peers:
            machines.setdefault(self.machines.get(peer) or peer, []).append(peer)
        return [*machines.values()]

    def group(self, shares: Shares) -> Group:
        working = {peer: share for peer, share in shares.items() if share}
        return Group(
            sizes=self.sizes,
            network=self._network(tuple(working), tuple(peer for peer in shares if peer not in working)),
            shares=[*working.values()],
            stride=max(1.0, sum(working.values()) / self.batch),
            compute_s=self.compute_s(working),
            last_pass_s=min(self._passes_s(peer, (share - 1) % self.micro + 1) for peer, share in working.items()),
            update_s=max(map(self.update_s, working)),
            spares_update_s=max(map(self.update_s, shares.keys() - working.keys()), default=0.0),
        )

    def _flop_s(self, workers: Iterable[Peer]) -> float:
        """The slowest worker's time for a FLOP, as in its passes."""
        costs = self.plan.costs
        flops_per_s = min(map(self.speed_of, workers)) * (costs.forward_flops + costs.backward_flops)
        return 1 / flops_per_s if flops_per_s else 0.0

    def _network(self, workers: tuple[Peer, ...], spares: tuple[Peer, ...]) -> Network:
        if (workers, spares) not in self._networks:
            self._networks[workers, spares] = Network(
                links=self.links,
                table=self.table,
                machines=self.by_machine(workers),
                spares=spares,
                byte_s=self.byte_s,
                memory_byte_s=max(self.memory_byte_s.get(peer, 0.0) for peer in workers),
                flop_s=self._flop_s(workers),
            )
        return self._networks[workers, spares]
