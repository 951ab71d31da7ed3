"""An analytic step time for data-parallel training, as a recurrence over workers.

With C a step's compute time including updates, and c its communication time, roughly

    all-reduce           C + the part of c that remains when the backward pass ends
    adapt while combine  max(C, c), since gossip messages have a whole iteration to arrive

This module tracks, per worker and bucket, when the gradient is ready, when it is reduced or mixed, and when it is
applied. A worker starts a step after updating all buckets. The growth per step of this max-plus recurrence is the step
time. It covers heterogeneous devices, links and batch shares, time-varying topologies and compute jitter, but not
contention between the traffic of consecutive steps.

Reconstructed from Wang, Zhang, Wu and Johansson, "From Promise to Practice" (ICLR 2025), without access to its
formulas.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle, permutations
from typing import Protocol

from shoal.analysis.predict.traffic import Send, Sum, TransferModel
from shoal.analysis.predict.workload import Workload
from shoal.core.world import Peer
from shoal.simulation.virtual.faults import Jitter
from shoal.simulation.virtual.ring_time import ring_bytes
from shoal.topology import Topology

KNOWN = ("all-reduce", "direct-all-reduce", "gossip", "none")
"""The algorithms that have a formula; others are simulated."""

HIDDEN = 0.02
"""Communication counts as hidden if it lengthens a step by at most this fraction."""

SHARP = 0.05
"""A formula is unreliable if its upper bound exceeds the lower by more than this fraction."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Formula:
    """The formula's result for one step.

    Args:
        low_s, high_s: the mean step time over workers, with full and with no overlap between a worker's buckets.
        compute_s: the slowest worker's step time without communication.
        complete: the recurrence sees all contention, because every step has the same exchanges and its buckets are
            sent in sequence.
        scattered: compute times have jitter, and gossip overlaps with them.
        traffic_s: the duration of a step's communication if all buckets start at once on idle links.
        link_bytes: (source, target) → bytes. Like `traffic_s`, a mean over the topology's period.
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
        """The geometric mean of the bounds."""
        return math.sqrt(self.low_s * self.high_s)

    @property
    def sharp(self) -> bool:
        """Whether the result is reliable: the bounds agree within `SHARP`, and unmodelled contention does not matter.

        That contention is between gossip messages of consecutive steps, or between the chunks of a direct all-reduce.
        It matters if time-varying or direct exchanges are not hidden behind compute, and for gossip with jitter.
        """
        same = self.high_s <= (1.0 + SHARP) * self.low_s
        return same and not self.scattered and (self.complete or self.hidden)

    @property
    def hidden(self) -> bool:
        """Whether communication overlaps fully with compute."""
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
    """The step time under `mixing`, one of `KNOWN`.

    Args:
        steps: the number of steps to average after `warmup`.
        jitter: random variation of compute times.
    """
    noise, roads = jitter or Jitter(), TransferModel(work.cluster)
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


def reduced_s(work: Workload, mixing: str, roads: TransferModel) -> float:
    """The time of the second step without jitter, under one of `REDUCES`."""
    grown = _grown(work, Jitter(), partial(_reduce, work, mixing, roads), steps=1, warmup=1)
    return sum(grown.values()) / len(grown)


def _grown(work: Workload, noise: Jitter, exchange: _Exchange, *, steps: int, warmup: int) -> dict[Peer, float]:
    """Worker → its mean step time over `steps` after `warmup`."""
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
    """Communicate and update in step `t`, setting the time at which each worker starts the next step."""

    def __call__(self, workers: Mapping[Peer, _Worker], /, *, t: int) -> None: ...


class _Worker:
    """One worker's timeline: the start of its step, the end of its compute, the last byte sent of its all-reduces, and
    when each bucket's gradient is ready."""

    def __init__(self, work: Workload, peer: Peer, noise: Jitter) -> None:
        self.parts, self.micros, self._factor = work.parts, work.micros[peer], noise.factors(peer)
        self._touch = 1.0 / work.touch_bytes_per_s[peer]
        self._products_s = sum(part.update_flops for part in work.parts) / work.cluster.device(peer).flops
        self.begun = self.computed = self.sent = 0.0
        self.ready: list[float] = []

    def compute(self) -> None:
        """Draw the compute times of a step's micro-batches."""
        *first, last = [seconds * self._factor() for seconds in self.micros]
        before = self.begun + sum(first)
        self.ready = [before + part.ready * last for part in self.parts]
        self.computed = before + last

    def touch(self, nbytes: float) -> float:
        """The time of a memory-bound operation on `nbytes`."""
        return nbytes * self._touch * self._factor()

    def gate(self, gradients: Sequence[float]) -> float:
        """When the gradient norm is known, given when each bucket's gradient is available. All are read at once."""
        return max(gradients) + self.touch(sum(part.wire_bytes for part in self.parts))

    def gate_by_bucket(self, gradients: Sequence[float]) -> float:
        """As `gate`, if each gradient is read as soon as it is available."""
        free = 0.0
        for when, part in sorted(zip(gradients, self.parts, strict=True), key=lambda pair: pair[0]):
            free = max(free, when) + self.touch(part.wire_bytes)
        return free

    def update(self, may: float) -> None:
        """Update all buckets from time `may`. The next step starts when both this and the compute have ended."""
        update_s = max(self._products_s, sum(self.touch(part.update_bytes) for part in self.parts))
        self.begun = max(self.computed, may + update_s)


def _all_reduce(work: Workload, workers: Mapping[Peer, _Worker], roads: TransferModel) -> None:
    """A bucket's ring all-reduce starts when the slowest worker has its gradient. Faster workers send ahead, once their
    previous step's bytes have left."""
    peers = work.peers
    sums = [
        Sum(peers, part.wire_numel, part.wire_bytes, [max(workers[p].ready[b], workers[p].sent) for p in peers])
        for b, part in enumerate(work.parts)
    ]
    roads.carry((), sums)
    for n, peer in enumerate(peers):
        workers[peer].sent = max(each.left[n] for each in sums)
        workers[peer].update(workers[peer].gate([each.done[n] for each in sums]))


def _direct_all_reduce(work: Workload, workers: Mapping[Peer, _Worker], roads: TransferModel) -> None:
    """An all-reduce in two all-to-all hops. Buckets use the links in sequence, and each hop adds one latency."""
    hop = roads.network(work.peers).workers
    free, left = 0.0, []  # when the links are free, and when each bucket arrives
    for b, part in enumerate(work.parts):
        joined = max(worker.ready[b] for worker in workers.values())
        free = max(free, joined) + hop.all_reduce_s(part.wire_bytes)
        left.append(free + 2 * hop.latency_s)
    for worker in workers.values():
        summed = [at + worker.touch(4.0 * part.wire_bytes) for at, part in zip(left, work.parts, strict=True)]
        worker.update(worker.gate(summed))


def _reduce(work: Workload, mixing: str, roads: TransferModel, workers: Mapping[Peer, _Worker], *, t: int) -> None:
    """Run the all-reduce `mixing`, which does not depend on `t`."""
    REDUCES[mixing](work, workers, roads)


REDUCES = {"all-reduce": _all_reduce, "direct-all-reduce": _direct_all_reduce}
"""The algorithms in which every worker waits for the sum of all gradients."""


def _mix(
    work: Workload,
    workers: Mapping[Peer, _Worker],
    *,
    roads: TransferModel,
    topology: Topology | None,
    t: int,
    overlap: bool,
) -> None:
    """A gossip step: x(t+1) needs the neighbours' x(t), sent when step t starts. Without a topology nothing is sent.

    With `overlap`, one bucket's latency and device work are hidden behind other buckets' bytes. A step then lasts as
    long as the links are busy, or as the longest path of one bucket from sending to update.
    """
    sends, sums = ([], []) if topology is None else _exchange(work, topology, t, workers)
    roads.carry(sends, sums)
    largest = max(work.parts, key=lambda part: part.x_bytes)
    share = largest.x_bytes / sum(part.x_bytes for part in work.parts)
    busy = dict.fromkeys(work.peers, 0.0)  # when a worker's links are free
    way = dict.fromkeys(work.peers, 0.0)  # when its longest path ends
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
        gate = (
            worker.gate(worker.ready) if topology is None or len(workers) == 1 else worker.gate_by_bucket(worker.ready)
        )
        worker.update(gate if overlap else max(gate, busy[peer], way[peer]))
        worker.begun = max(worker.begun, busy[peer], way[peer])


def _exchange(
    work: Workload, topology: Topology, t: int, workers: Mapping[Peer, _Worker] | None
) -> tuple[list[Send], list[Sum]]:
    """The traffic of mixing matrix W(t): one message per pair, and one all-reduce per bucket for larger groups.

    Without `workers`, everything starts at time 0.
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
    work: Workload, roads: TransferModel, mixing: str, topology: Topology | None, period: int
) -> tuple[float, dict[tuple[Peer, Peer], float]]:
    """A step's mean communication time, and its mean bytes per link."""
    if mixing == "direct-all-reduce" and len(work.peers) > 1:
        hop = roads.network(work.peers).workers
        nbytes = sum(part.wire_bytes for part in work.parts)
        each = 2.0 * nbytes / len(work.peers)
        return hop.all_reduce_s(nbytes) + 2 * hop.latency_s, dict.fromkeys(permutations(work.peers, 2), each)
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
