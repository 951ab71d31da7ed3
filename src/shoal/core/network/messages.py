"""The base of the packet and adaptive models: connections that send their messages in order."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod

from shoal.cluster import Cluster
from shoal.core.network.interface import Watcher
from shoal.core.network.underlay import ways

PACKET = 1500
"""Bytes."""

QUEUE_S = 0.2
"""Seconds that a full queue takes to empty, as in the lab."""

SHORTEST = 64
"""The minimum capacity of a queue, in packets."""


class MessageNetwork[C](ABC):
    """A `Network` with a connection `C` from each device to each other one."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._now = 0.0
        self._connections: dict[tuple[str, str], C] = {}
        self._carrier: dict[int, C] = {}  # the connection of each active message
        self._ended: list[int] = []  # not yet returned by `advance`

    def __len__(self) -> int:
        """The number of active messages."""
        return len(self._carrier)

    def latency(self, src: str, dst: str) -> float:
        """As `Network.latency`."""
        return self.cluster.link(src, dst).latency_s

    def jitter(self, src: str, dst: str) -> float:
        """As `Network.jitter`."""
        return self.cluster.link(src, dst).jitter_s

    def bandwidth(self, src: str, dst: str) -> float:
        """As `Network.bandwidth`."""
        return min(ways(self.cluster, src, dst).values(), default=math.inf)

    def start(self, flow: int, src: str, dst: str, nbytes: float, now: float, watcher: Watcher | None = None) -> None:
        """As `Network.start`, but without a watcher: messages have no rates."""
        if watcher is not None:
            raise ValueError("messages have no rates to watch: send those of a collective one by one")
        self._move(now)
        if (src, dst) not in self._connections:
            self._connections[src, dst] = self._connect(src, dst)
        connection = self._carrier[flow] = self._connections[src, dst]
        self._post(connection, flow, nbytes)

    @abstractmethod
    def next_completion(self, until: float = math.inf) -> float:
        """As `Network.next_completion`. Lets time pass until a message ends, but not beyond `until`."""

    def advance(self, now: float) -> list[int]:
        """As `Network.advance`."""
        ended: list[int] = []
        while self.next_completion(now) <= now:
            ended += self._ended
            self._ended.clear()
        self._now = now
        return sorted(ended)

    @abstractmethod
    def _connect(self, src: str, dst: str) -> C:
        """A connection that has sent nothing yet."""

    @abstractmethod
    def _post(self, connection: C, number: int, nbytes: float) -> None:
        """Queue a message on `connection`."""

    def _end(self, number: int) -> None:
        """Record that a message has been sent completely."""
        del self._carrier[number]
        self._ended.append(number)

    def _move(self, now: float) -> None:
        if now < self._now or self.next_completion(now) < now:
            raise ValueError(f"the network is at {self._now} s: advance to {now} s before changing flows")
        self._now = now

    def _round_trip(self, src: str, dst: str) -> float:
        return self.latency(src, dst) + self.latency(dst, src)
