"""The duration of a ring all-reduce, from the max-plus recursion that its messages would obey.

Peer r sends chunk after chunk to peer r+1. Send k starts when send k-1 has left and its chunk is ready: that is the
chunk received as number k-1, to which the peer adds its own part during the first round. Two peers swap the whole
vector.

Competing traffic is approximated. All that a peer sends is one flow, starting when the last peer has joined, which
slows other flows and is slowed by them. A link's *lag* is how far its flow is behind what it would achieve alone. The
period of a max-plus system is that of its slowest circuit, so the ring is late by the larger of two delays:

* one link, sending chunk after chunk, is delayed by its lag less the time for which it would have been idle;
* a chunk travelling round the ring is delayed by the mean lag, less the time spent waiting for a slower link anyway.

Without competing traffic nothing lags, and the times are those of the recursion.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from shoal.cluster import Cluster
from shoal.core.network import FluidNetwork, ring_rounds
from shoal.core.world import Peer
from shoal.simulation.virtual.clock import VirtualLoop
from shoal.simulation.virtual.delivery import Delivery

Vector = NDArray[np.float64]

_ALONE = 1.0 - 1e-9  # a link that gets this fraction of its rate counts as not slowed down


@dataclass(frozen=True, slots=True, kw_only=True)
class Ring:
    """A ring's links and devices, one entry per peer; link r leads from peer r to peer r+1.

    `rate` in bytes/s may be infinite; `latency` in seconds; `touch` is seconds per byte touched on the device.
    """

    rate: Vector
    latency: Vector
    touch: Vector


def ring_times(ring: Ring, costs: Vector, joined: Vector) -> tuple[Vector, Vector]:
    """When each peer has the result, and when each has sent its last byte, for which it does not wait.

    Args:
        costs: bytes of each of the n chunks.
        joined: when each peer joins the collective.
    """
    n = len(costs)
    seconds, adding = 1.0 / ring.rate, 3.0 * ring.touch
    if n == 2:
        sent = joined + costs.sum() * seconds
        return np.maximum(sent, (sent + ring.latency)[::-1]) + adding * costs.sum(), sent
    twice = np.concatenate((costs, costs))  # twice[n - k : 2 n - k] are the costs of what each peer sends as number k
    ready = sent = joined
    for k in range(2 * (n - 1)):
        now, then = n - k % n, n - (k + 1) % n
        start = np.maximum(ready, sent)
        sent = start + twice[now : now + n] * seconds
        leaving = sent + ring.latency
        ready = np.empty(n)
        ready[0], ready[1:] = leaving[-1], leaving[:-1]
        np.maximum(start, ready, out=ready)
        if k < n - 1:
            ready += adding * twice[then : then + n]
    return ready + 2.0 * ring.touch * costs.sum(), sent


def ring_bytes(costs: Vector) -> Vector:
    """Bytes that each peer sends: every chunk twice, except the one that it completes and the one that comes last."""
    return 2.0 * costs.sum() - np.roll(costs, -1) - np.roll(costs, -2)


@dataclass(frozen=True, slots=True, kw_only=True)
class Slack:
    """How much a ring can be delayed by other traffic before its result is late, in seconds.

    Args:
        alone: each link's sending time without other traffic.
        idle: each link's idle time before it has sent its last byte.
        spare: the time that a chunk spends waiting for a slower link on its way round.
    """

    alone: Vector
    idle: Vector
    spare: float

    @classmethod
    def of(cls, ring: Ring, costs: Vector, times: Vector, sent: Vector) -> Slack:
        """`times` and `sent` are from `ring_times`, relative to the moment when the last peer has joined."""
        alone = ring_bytes(costs) / ring.rate
        n, total = len(costs), costs.sum()
        touched = 3.0 * total if n == 2 else 5.0 * total - 3.0 * costs  # adding n - 1 chunks, writing all
        circuit = float(np.mean(alone + ring_rounds(n) * ring.latency + ring.touch * touched))
        return cls(alone=alone, idle=np.maximum(0.0, sent - alone), spare=max(0.0, float(times.max()) - circuit))

    def late(self, lag: Vector) -> float:
        """The ring's delay, given the lag of each link."""
        return max(0.0, float(np.max(lag - self.idle)), float(lag.mean()) - self.spare)


def ring_alone(cluster: Cluster, peers: Sequence[str]) -> Ring:
    """The ring over `peers` on `cluster` when nothing else uses the network; its links may share pipes."""
    n = len(peers)
    network = FluidNetwork(cluster)
    for r in range(n):
        network.start(r, peers[r], peers[(r + 1) % n], 1.0, 0.0)
    rates = network.rates()
    return Ring(
        rate=np.array([rates[r] for r in range(n)]),
        latency=np.array([network.latency(peers[r], peers[(r + 1) % n]) for r in range(n)]),
        touch=np.array([1.0 / cluster.device(peer).memory_bandwidth_bytes_per_s for peer in peers]),
    )


class RingTraffic:
    """The flows of one collective, whose lags determine when each peer finishes.

    Args:
        costs: bytes of each chunk.
        times, sent: from `ring_times`, in seconds from now, when the last peer has joined.
        finish: called with a peer's rank at the time when it has the result.
    """

    def __init__(
        self,
        loop: VirtualLoop,
        post: Delivery,
        peers: Sequence[Peer],
        ring: Ring,
        costs: Vector,
        times: Vector,
        sent: Vector,
        finish: Callable[[int], None],
    ) -> None:
        self._loop, self._post, self._finish = loop, post, finish
        now, n, nbytes = loop.time(), len(peers), ring_bytes(costs)
        self._times: list[float] = (times + now).tolist()
        self._order = np.argsort(times, kind="stable").tolist()
        self._finished = 0
        self._slack = Slack.of(ring, costs, times, sent)
        self._rate = ring.rate.tolist()
        self._lag, self._since, self._share = [0.0] * n, [now] * n, [1.0] * n
        self._lines: tuple[float, Vector, Vector] | None = (0.0, np.zeros(0), np.zeros(0))
        self._planned = math.inf
        self._way_of: dict[int, int] = {}
        for r, amount in enumerate(nbytes.tolist()):
            if amount > 0.0 and self._rate[r] < math.inf:
                flow = post.flow(peers[r], peers[(r + 1) % n], amount, watcher=self._watch, ended=self._ended)
                self._way_of[flow] = r
        self._plan_at(self._times[self._order[0]])

    def stop(self) -> None:
        """Cancel the flows of an aborted ring. If all peers have the result, the remaining sends continue."""
        if self._finished == len(self._order):
            return
        self._finished = len(self._order)
        self._post.break_off(self._way_of)
        self._way_of.clear()

    def _watch(self, flow: int, rate: float) -> None:
        """Record a flow's new rate."""
        r = self._way_of.get(flow)
        if r is not None:
            share = rate / self._rate[r]
            self._set_share(r, 1.0 if share > _ALONE else share)

    def _ended(self, flow: int) -> None:
        self._set_share(self._way_of.pop(flow), 1.0)

    def _set_share(self, r: int, share: float) -> None:
        before = self._share[r]
        if share == before:
            return
        now = self._loop.time()
        self._lag[r] += (1.0 - before) * (now - self._since[r])
        self._since[r], self._share[r] = now, share
        self._lines = None
        self._plan_at(now)

    def _plan_at(self, when: float) -> None:
        """Schedule `_plan` at `when`, unless it is scheduled earlier."""
        if when < self._planned:
            self._planned = when
            self._loop.at(when, self._plan, when)

    def _plan(self, when: float) -> None:
        """Finish the peers that are due, and schedule the next check assuming that the rates stay the same."""
        if when != self._planned:
            return
        self._planned = math.inf
        alone, due = math.nan, 0.0
        while self._finished < len(self._order):
            r = self._order[self._finished]
            if self._times[r] != alone:
                alone = self._times[r]
                due = self._due(alone)
            if due > when:
                self._plan_at(due)
                return
            self._finished += 1
            self._finish(r)

    def _due(self, alone: float) -> float:
        """When the ring reaches the point that it would reach at time `alone` without other traffic, at current rates.

        Each lag is linear, lag(t) = offset + slope t. The result solves t = alone + lag(t) for the largest lag.
        """
        if self._lines is None and 0.0 in self._share:  # a link is cut
            self._lines = math.inf, np.zeros(0), np.zeros(0)
        if self._lines is None:
            n = len(self._share)
            slope, offset = np.empty(n + 1), np.empty(n + 1)  # of each link, and of the ring
            np.subtract(1.0, self._share, out=slope[:n])
            lag = self._lag - slope[:n] * self._since
            slope[n] = np.add.reduce(slope[:n]) / n  # what `mean` gives, in a fifth of its time
            np.subtract(lag, self._slack.idle, out=offset[:n])
            offset[n] = np.add.reduce(lag) / n - self._slack.spare
            grows = slope > 0.0
            speed = 1.0 / (1.0 - slope[grows])
            self._lines = float(np.maximum.reduce(offset[~grows], initial=0.0)), speed, offset[grows] * speed
        settled, speed, offset = self._lines
        return max(alone + settled, float(np.maximum.reduce(alone * speed + offset, initial=0.0)))
