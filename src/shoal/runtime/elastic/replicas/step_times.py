"""Predicts how long a step of whole-model replicas takes, from their measured speeds and links."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import Any, Protocol

from shoal.compress import parse
from shoal.core.plan import Plan
from shoal.core.state.layout import DTYPES, gradient_dtype
from shoal.core.world import Peer
from shoal.mixing._delta_messages import SIGNS
from shoal.mixing._deltas import OVERLAP
from shoal.mixing._lookups import lookup_bytes, sends_head_early
from shoal.planners._collectives import DirectAllReduce, MeasuredLinks, all_to_all_byte_s

LINK_LOAD = 0.9
"""The share of a link that deltas may fill; the rest is for headers, other messages and errors of measurement."""


class ComputeTimes(Protocol):
    """A member's time for a number of samples while it has this `speed`: a `PassCost`, or the replay of a plan."""

    @property
    def speed(self) -> float: ...
    def seconds(self, samples: float, /) -> float: ...


@dataclass(frozen=True, slots=True, kw_only=True)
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
    _sizes: dict[str, list[int]] = field(default_factory=dict[str, list[int]])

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
        return sum(self._block_bytes(codec))

    def compute_s(self, shares: Mapping[Peer, int]) -> float:
        return max(self.seconds(peer, share) for peer, share in shares.items())

    def streaming_step_s(self, shares: Mapping[Peer, int], period: int) -> float:
        machines = self.by_machine(peer for peer in shares if shares[peer])
        heads = [devices[0] for devices in machines]
        spares = [peer for peer in shares if not shares[peer]]
        between = DirectAllReduce.measured(self.links, heads)
        nbytes = self.step_bytes(SIGNS.name) / period
        busy_s = nbytes * all_to_all_byte_s(self.links, heads, [*heads, *spares]) / LINK_LOAD
        within = [DirectAllReduce.measured(self.links, devices) for devices in machines]
        averaging_s = max(each.latency_s + each.sending_s(self.step_bytes("none") / period) for each in within)
        slowed_s = self.compute_s(shares) + averaging_s + self._handling_s(heads, nbytes, 1)
        return max(slowed_s, busy_s, (between.hop_latency_s + busy_s) / OVERLAP)

    def by_machine(self, peers: Iterable[Peer]) -> list[list[Peer]]:
        machines: dict[str, list[Peer]] = {}
        for peer in peers:
            machines.setdefault(self.machines.get(peer) or peer, []).append(peer)
        return [*machines.values()]

    def _within_machines_s(self, machines: Iterable[Sequence[Peer]]) -> float:
        """The time in which each machine's first device collects the others' gradients and returns the sum."""
        nbytes = self.step_bytes("none")
        links = ([self.links[head][peer] for peer in followers] for head, *followers in machines)
        return 2 * max(sum(latency_s + nbytes / bandwidth for latency_s, bandwidth in each) for each in links)

    def gradient_step_s(self, shares: Mapping[Peer, int], options: Mapping[str, Any]) -> float:
        peers = [peer for peer in shares if shares[peer]]
        spares = [peer for peer in shares if not shares[peer]]
        hops = options["hops"]
        late = options["late"]
        machines = self.by_machine(peers)
        if len(machines) == 1:
            machines = [[peer] for peer in peers]
        heads = [devices[0] for devices in machines]
        all_reduce = replace(DirectAllReduce.measured(self.links, heads), hops=hops)
        last_pass_s = min(self.seconds(peer, (shares[peer] - 1) % self.micro + 1) for peer in peers)
        byte_s = all_reduce.sending_s(1.0)
        sizes = self._block_bytes(options["codec"])
        transfers = sorted(self._transfers(sizes, len(peers), late=late), key=lambda each: each[0])[::-1]
        queued = accumulate(nbytes for _, nbytes in transfers)  # a bucket, and all that become ready after it
        hidden = ((1 - ready) * last_pass_s for ready, _ in transfers)
        exposed_s = max(0.0, *(nbytes * byte_s - early for nbytes, early in zip(queued, hidden, strict=True)))
        sum_s = all_reduce.latency_s + exposed_s + self._within_machines_s(machines)
        busy_s = sum(sizes) * (byte_s + all_to_all_byte_s(self.links, heads, spares) / all_reduce.chunks)
        slowed_s = self.compute_s(shares) + self._handling_s(heads, sum(sizes), hops)
        return max(slowed_s, sum_s, busy_s) if late else max(slowed_s + sum_s, busy_s)

    def _transfers(self, sizes: Sequence[int], contributors: int, *, late: bool) -> Iterator[tuple[float, int]]:
        """When in the last pass each part of the gradient is ready, and its bytes."""
        for spec, nbytes in zip(self.plan.blocks, sizes, strict=True):
            if spec.head is None or late or not sends_head_early(spec, nbytes, contributors):
                yield spec.ready, nbytes
            else:
                yield spec.head.ready, nbytes
                yield spec.ready, lookup_bytes(spec)

    def _handling_s(self, peers: Sequence[Peer], nbytes: float, hops: int) -> float:
        """The computing time that a sum of `nbytes` takes from its members."""
        others = len(peers) - 1
        each_way = nbytes * others * (1 if hops == 1 else 2 / len(peers))
        return 2 * each_way * max(self.byte_s.get(peer, 0.0) for peer in peers)

    def _block_bytes(self, codec: str) -> list[int]:
        if codec not in self._sizes:
            encoded = parse(codec).nbytes
            self._sizes[codec] = [
                encoded(sum(piece.numel for piece in spec.slices), gradient_dtype(DTYPES[spec.dtype]).itemsize)
                for spec in self.plan.blocks
            ]
        return self._sizes[codec]
