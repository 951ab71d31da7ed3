"""The runtime model: how long a step takes under a mixing, as a recurrence over workers.

With C the computing of a step, updates included, and c its transfers, the rules of thumb are

    all-reduce           C + what of c is left when the backward pass ends
    adapt while combine  max(C, c)

since a mix has a whole iteration to arrive. Here they are written out per worker and block: when a gradient is there,
when its sum or its mix is, when it is updated; a worker begins a step when it has updated all blocks. That is a
max-plus recurrence, and its growth per step is the step time. It knows unequal devices, links and shares, topologies
whose steps differ and computations that scatter, since each term is what it is there. What it leaves out: the traffic
of one step may still slow down that of the next.

Reconstructed from Wang, Zhang, Wu and Johansson, "From Promise to Practice" (ICLR 2025), whose own formulas we have not
seen.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle, permutations
from typing import Protocol

from shoal.analysis.predict.traffic import Roads, Send, Sum
from shoal.analysis.predict.workload import Workload
from shoal.core.world import Peer
from shoal.simulation.virtual.faults import Jitter
from shoal.simulation.virtual.ring_time import ring_bytes
from shoal.topology import Topology

KNOWN = ("all-reduce", "direct-all-reduce", "gossip", "none")
"""Mixings whose recurrence is written here; others are rehearsed."""

HIDDEN = 0.02
"""Communication hides if it makes a step longer by no more than this share."""

SHARP = 0.05
"""A formula whose two ends differ by more than this share of the lower one is no number to go by."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Formula:
    """Seconds and bytes of a step.

    Args:
        low_s, high_s: mean over workers, if the blocks of a worker overlap as well as they can, and if not at all.
        compute_s: what the slowest worker would take if it waited for nobody.
        complete: the recurrence sees all that meets on a link, since every step has the same exchanges, and those of
            its blocks follow each other.
        scattered: computations scatter, and mixes travel beside them.
        traffic_s: from a step's first byte to its last arrival, if all blocks start at once and nothing else travels.
        link_bytes: (from, to) → bytes. Like `traffic_s` a mean over the topology's period.
    """

    low_s: float
    high_s: float
    compute_s: float
    complete: bool
    scattered: bool
    traffic_s: float
    link_bytes: Mapping[tuple[Peer, Peer], float]

    @property
    def step_s(self) -> float:
        """The (geometric) middle of both."""
        return math.sqrt(self.low_s * self.high_s)

    @property
    def sharp(self) -> bool:
        """Is this a number to go by? The two ends must say the same, within `SHARP`.

        And what the recurrence does not see must not matter: mixes of one step that meet those of the next on the same
        links, or chunks that everybody sends everybody. That happens where exchanges differ from step to step, or are
        direct, and do not hide behind computing, and wherever mixes are and computations scatter.
        """
        same = self.high_s <= (1.0 + SHARP) * self.low_s
        return same and not self.scattered and (self.complete or self.hidden)

    @property
    def hidden(self) -> bool:
        """Does communication hide behind computing?"""
        return self.high_s <= (1.0 + HIDDEN) * self.compute_s


def formula(
    work: Workload,
    mixing: str,
    topology: Topology | None = None,
    *,
    steps: int,
    warmup: int,
    jitter: Jitter | None = None,
) -> Formula:
    """What a step takes under `mixing`, one of `KNOWN`.

    Args:
        steps: over which the mean is taken, after `warmup`.
        jitter: how computations depart from their predicted times; drawn for these steps.
    """
    noise, roads = jitter or Jitter(), Roads(work.cluster)
    reduces = mixing in REDUCES and len(work.peers) > 1

    def grow(topology: Topology | None, *, overlap: bool = True) -> dict[Peer, float]:
        exchange = partial(_mix, work, roads=roads, topology=topology, overlap=overlap)
        return _grown(work, noise, exchange, steps=steps, warmup=warmup)

    alone = low = high = grow(None)
    if reduces:
        low = high = _grown(work, noise, partial(_reduce, work, mixing, roads), steps=steps, warmup=warmup)
    elif topology is not None:
        low, high = grow(topology), grow(topology, overlap=False)
    period = 1 if topology is None else min(topology.period(work.peers, work.island), steps)
    traffic_s, link_bytes = _traffic(work, roads, mixing, topology, period)
    means = sorted(sum(grown.values()) / len(grown) for grown in (low, high))
    return Formula(
        low_s=means[0],
        high_s=means[1],
        compute_s=max(alone.values()),
        complete=period == 1 and mixing != "direct-all-reduce",
        scattered=topology is not None and noise.kind != "none",
        traffic_s=traffic_s,
        link_bytes=link_bytes,
    )


def reduced_s(work: Workload, mixing: str, roads: Roads) -> float:
    """Seconds of a step under one of `REDUCES`, as `formula` finds them: of the second, with steady computations."""
    grown = _grown(work, Jitter(), partial(_reduce, work, mixing, roads), steps=1, warmup=1)
    return sum(grown.values()) / len(grown)


def _grown(work: Workload, noise: Jitter, exchange: _Exchange, *, steps: int, warmup: int) -> dict[Peer, float]:
    """Worker → seconds of a step, a mean over `steps` after `warmup`."""
    workers = {peer: _Worker(work, peer, noise) for peer in work.peers}
    began: dict[Peer, float] = {}
    for t in range(warmup + steps):
        if t == warmup:
            began = {peer: worker.begun for peer, worker in workers.items()}
        for worker in workers.values():
            worker.compute()
        exchange(workers, t=t)
    return {peer: (worker.begun - began[peer]) / steps for peer, worker in workers.items()}


class _Exchange(Protocol):
    """What the workers do in step `t` once their computing is known: it ends with when they begin the next one."""

    def __call__(self, workers: Mapping[Peer, _Worker], /, *, t: int) -> None: ...


class _Worker:
    """One worker's clock: when it began the step, has computed, and when each block's gradient is there; and when the
    last byte of its sums has left."""

    def __init__(self, work: Workload, peer: Peer, noise: Jitter) -> None:
        self.parts, self.micros, self._factor = work.parts, work.micros[peer], noise.factors(peer)
        self._touch = 1.0 / work.touch_bytes_per_s[peer]
        self.begun = self.computed = self.sent = 0.0
        self.ready: list[float] = []

    def compute(self) -> None:
        """Draw a step's micro-batches."""
        *first, last = [seconds * self._factor() for seconds in self.micros]
        before = self.begun + sum(first)
        self.ready = [before + part.ready * last for part in self.parts]
        self.computed = before + last

    def touch(self, nbytes: float) -> float:
        """Seconds of one computation that touches so many bytes."""
        return nbytes * self._touch * self._factor()

    def gate(self, gradients: Sequence[float]) -> float:
        """When the norms of all blocks are known, their sums of gradients being there at these times."""
        free = 0.0
        for when, part in sorted(zip(gradients, self.parts, strict=True), key=lambda pair: pair[0]):
            free = max(free, when) + self.touch(part.wire_bytes)
        return free

    def update(self, may: float) -> None:
        """Update all blocks from `may` on; the next step begins then, and not before this one is computed."""
        self.begun = max(self.computed, may + sum(self.touch(part.update_bytes) for part in self.parts))


def _all_reduce(work: Workload, workers: Mapping[Peer, _Worker], roads: Roads) -> None:
    """x(t+1) needs everybody's gradient of step t; a block's sum starts when the last worker has it. Who has its own
    sooner sends it ahead, once the last step's have left."""
    peers = work.peers
    sums = [
        Sum(peers, part.wire_numel, part.wire_bytes, [max(workers[p].ready[b], workers[p].sent) for p in peers])
        for b, part in enumerate(work.parts)
    ]
    roads.carry((), sums)
    for n, peer in enumerate(peers):
        workers[peer].sent = max(each.left[n] for each in sums)
        workers[peer].update(workers[peer].gate([each.done[n] for each in sums]))


def _direct_all_reduce(work: Workload, workers: Mapping[Peer, _Worker], roads: Roads) -> None:
    """The same in two hops. Each crosses the same links, one block after another, and waits for a latency."""
    n, crowd = len(work.peers), roads.crowd(work.peers)
    free, left = 0.0, []  # when the links have done their part of each block
    for b, part in enumerate(work.parts):
        joined = max(worker.ready[b] for worker in workers.values())
        free = max(free, joined) + 2.0 * crowd.seconds_per_byte * part.wire_bytes / n
        left.append(free + 2.0 * crowd.latency_s)
    for worker in workers.values():
        summed = [at + worker.touch(4.0 * part.wire_bytes) for at, part in zip(left, work.parts, strict=True)]
        worker.update(worker.gate(summed))


def _reduce(work: Workload, mixing: str, roads: Roads, workers: Mapping[Peer, _Worker], *, t: int) -> None:
    """The same in every step `t`."""
    REDUCES[mixing](work, workers, roads)


REDUCES = {"all-reduce": _all_reduce, "direct-all-reduce": _direct_all_reduce}
"""Mixings in which everybody waits for the sum of everybody's gradients."""


def _mix(
    work: Workload,
    workers: Mapping[Peer, _Worker],
    *,
    roads: Roads,
    topology: Topology | None,
    t: int,
    overlap: bool,
) -> None:
    """x(t+1) needs x(t) of a few, which was ready to travel when step t began. Without a topology: of nobody.

    Where blocks overlap, what one does on a device or in flight is hidden behind another's bytes, so a step takes as
    long as the links are busy, or as the longest way of one block, from its sending to its update.
    """
    sends, sums = ([], []) if topology is None else _exchange(work, topology, t, workers)
    roads.carry(sends, sums)
    largest = max(work.parts, key=lambda part: part.x_bytes)
    share = largest.x_bytes / sum(part.x_bytes for part in work.parts)
    busy = dict.fromkeys(work.peers, 0.0)  # when a worker's links have done their part
    way = dict.fromkeys(work.peers, 0.0)  # when the longest way has ended
    for send in sends:
        busy[send.src] = max(busy[send.src], send.left)
        busy[send.dst] = max(busy[send.dst], send.left)
        me, touched = workers[send.dst], 3.0 * largest.x_bytes + largest.update_bytes
        latency = send.there - send.left
        alone = send.start + share * (send.left - send.start) + latency + me.touch(touched)
        whole = send.there + me.touch(sum(3.0 * part.x_bytes for part in work.parts))
        way[send.dst] = max(way[send.dst], alone if overlap else whole)
    for part, each in zip(cycle(work.parts), sums, strict=False):
        for n, peer in enumerate(each.peers):
            me, touched = workers[peer], 4.0 * part.x_bytes
            busy[peer] = max(busy[peer], each.left[n])
            alone = max(each.joined) + each.alone + me.touch(touched + part.update_bytes)
            whole = each.done[n] + me.touch(sum(4.0 * part.x_bytes for part in work.parts))
            way[peer] = max(way[peer], alone if overlap else whole)
    for peer, worker in workers.items():
        gate = worker.gate(worker.ready)
        worker.update(gate if overlap else max(gate, busy[peer], way[peer]))
        worker.begun = max(worker.begun, busy[peer], way[peer])


def _exchange(
    work: Workload, topology: Topology, t: int, workers: Mapping[Peer, _Worker] | None
) -> tuple[list[Send], list[Sum]]:
    """What W(t) makes travel: all blocks of a pair as one message; of a group a sum per block, group by group.

    Without `workers` all start at 0.
    """
    sends: list[Send] = []
    sums: list[Sum] = []
    seen: set[tuple[Peer, ...]] = set()
    total = sum(part.x_bytes for part in work.parts)
    for me in work.peers:
        where = (work.peers, work.island, t, me)
        group = topology.group(*where)
        if group is None or len(group) <= 2:
            start = workers[me].begun if workers else 0.0
            sends += [Send(me, to, total, start) for to in topology.gives(*where)]
        elif tuple(group) not in seen:
            members = tuple(group)
            seen.add(members)
            joined = [workers[peer].begun if workers else 0.0 for peer in members]
            sums += [Sum(members, part.numel, part.sum_bytes, list(joined)) for part in work.parts]
    return sends, sums


def _traffic(
    work: Workload, roads: Roads, mixing: str, topology: Topology | None, period: int
) -> tuple[float, dict[tuple[Peer, Peer], float]]:
    """Seconds from first byte to last arrival, and bytes per link, of a step on average."""
    if mixing == "direct-all-reduce" and len(work.peers) > 1:
        crowd, each = roads.crowd(work.peers), 2.0 * sum(part.wire_bytes for part in work.parts) / len(work.peers)
        taken = each * crowd.seconds_per_byte + 2.0 * crowd.latency_s
        return taken, dict.fromkeys(permutations(work.peers, 2), each)
    seconds = 0.0
    found: dict[tuple[Peer, Peer], float] = {}
    for t in range(period):
        sends, sums = ([], []) if topology is None else _exchange(work, topology, t, None)
        if mixing == "all-reduce" and len(work.peers) > 1:
            joined = [0.0] * len(work.peers)
            sums = [Sum(work.peers, part.wire_numel, part.wire_bytes, list(joined)) for part in work.parts]
        roads.carry(sends, sums)
        seconds += max([send.there for send in sends] + [max(each.done) for each in sums], default=0.0)
        for send in sends:
            found[send.src, send.dst] = found.get((send.src, send.dst), 0.0) + send.nbytes
        for each in sums:
            for r, nbytes in enumerate(ring_bytes(each.costs).tolist()):
                way = each.peers[r], each.peers[(r + 1) % len(each.peers)]
                found[way] = found.get(way, 0.0) + nbytes
    return seconds / period, {way: nbytes / period for way, nbytes in found.items()}
