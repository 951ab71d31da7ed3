"""The duration of one step's messages and all-reduces on a cluster's links.

It uses the simulator's models of max-min fair sharing (`shoal.core.network`) and of a ring under contention
(`shoal.simulation.virtual.ring_time`). Traffic of other steps is ignored.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache, partial

import numpy as np

from shoal.cluster import Cluster
from shoal.core.network import FluidNetwork
from shoal.core.world import Peer
from shoal.planners.costs.replica_links import network_of
from shoal.simulation.virtual.ring_time import Slack, Vector, ring_alone, ring_bytes, ring_times
from shoal.worlds.ring import chunk_nbytes


@dataclass(slots=True)
class Send:
    """A message. `carry` sets when its last byte has left (`left`) and arrived (`there`)."""

    src: Peer
    dst: Peer
    nbytes: float
    start: float
    left: float = math.inf
    there: float = math.inf


@dataclass(slots=True)
class Sum:
    """A ring all-reduce of `numel` elements in `nbytes` bytes; lists are in the order of `peers`.

    `carry` sets when each peer has sent its last byte (`left`) and has the sum (`done`), and the duration without
    contention from the time that the last peer joins (`alone`).
    """

    peers: tuple[Peer, ...]
    numel: int
    nbytes: int
    joined: list[float]
    left: list[float] = field(default_factory=list)
    done: list[float] = field(default_factory=list)
    alone: float = 0.0

    @property
    def costs(self) -> Vector:
        return np.array(chunk_nbytes(self.numel, len(self.peers), self.nbytes), dtype=np.float64)


class TransferModel:
    """Times transfers on a cluster's links, caching per set of peers."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.network = cache(partial(network_of, cluster))
        self._ring = cache(partial(ring_alone, cluster))

    def carry(self, sends: Sequence[Send], sums: Sequence[Sum]) -> None:
        """Set the completion times of `sends` and `sums`, which share the links."""
        flows: list[tuple[float, int, Peer, Peer, float]] = []  # start, number, from, to, bytes
        for send in sends:
            flows.append((send.start, len(flows), send.src, send.dst, send.nbytes))
        first = {}
        for k, each in enumerate(sums):
            first[k] = len(flows)
            start, n = max(each.joined), len(each.peers)
            for r, nbytes in enumerate(ring_bytes(each.costs).tolist()):
                flows.append((start, len(flows), each.peers[r], each.peers[(r + 1) % n], nbytes))
        ends = self._ends(flows)
        for number, send in enumerate(sends):
            send.left = ends[number]
            send.there = send.left + self.cluster.link(send.src, send.dst).latency_s
        for k, each in enumerate(sums):
            self._finish(each, np.array(ends[first[k] : first[k] + len(each.peers)]))

    def _finish(self, each: Sum, ends: Vector) -> None:
        ring, costs, start = self._ring(each.peers), each.costs, max(each.joined)
        times, sent = ring_times(ring, costs, np.array(each.joined) - start)
        slack = Slack.of(ring, costs, times, sent)
        late = slack.late(np.maximum(0.0, ends - start - slack.alone))
        each.left, each.done, each.alone = ends.tolist(), (start + times + late).tolist(), float(times.max())

    def _ends(self, flows: Sequence[tuple[float, int, Peer, Peer, float]]) -> list[float]:
        network, ends = FluidNetwork(self.cluster), [math.inf] * len(flows)
        waiting = list(flows)
        heapq.heapify(waiting)
        while waiting or len(network):
            start = waiting[0][0] if waiting else math.inf
            now = network.next_completion()
            if now <= start:
                for number in network.advance(now):
                    ends[number] = now
            else:
                start, number, src, dst, nbytes = heapq.heappop(waiting)
                network.advance(start)
                network.start(number, src, dst, nbytes, start)
        return ends
