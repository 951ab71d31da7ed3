"""The traffic shaper: a pure state machine of packets, on the caller's clock.

A packet passes the source's uplink, the pipe of its link, the link's latency, jitter and loss, and the target's
downlink. Uplink, pipe and downlink are servers. Each sends one packet at a time at its rate, uses fair queueing
(deficit round robin over flows, Shreedhar and Varghese 1995) so that flows share it as in the fluid network model, and
drops from the longest queue when full. Servers cut through: a packet that meets no queue is delayed by its length over
the *slowest* rate once, not over each rate.

All times come from the packets' own schedule, never from when the caller polls: a late caller delays packets, but
loses no bandwidth.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Any

from shoal.core.network.jitter import jittered

LEAST_PACKETS = 8
"""Minimum queue depth in packets of the largest size, however slow the server."""
JITTER_MEMORY = 5.0
"""The correlation time of a link's delay, in multiples of its jitter. Delays vary slowly, as real queues do; faster
changes would need packets to overtake one another."""

Packet = Any
Flow = Hashable


@dataclass(slots=True)
class ShapedLink:
    """One direction of a link between two hosts. Its properties may be changed at any time.

    Args:
        latency_s: mean, one way.
        jitter_s: standard deviation of the latency (log-normal, correlated over `JITTER_MEMORY` times itself; packets
            stay in order).
        loss: probability that a packet is lost, independently of others.
        corrupt: probability that a packet arrives with one bit flipped.
        up: false while the link is cut: nothing arrives, not even packets in flight.
    """

    pipe: str
    latency_s: float
    jitter_s: float = 0.0
    loss: float = 0.0
    corrupt: float = 0.0
    up: bool = True
    head_s: float = -math.inf  # when the first and the last byte of the newest packet get through
    tail_s: float = -math.inf
    _knot: int = field(default=-2, repr=False)  # jitter interpolates standard normal samples at equidistant knots
    _here: float = field(default=0.0, repr=False)
    _there: float = field(default=0.0, repr=False)

    def delay(self, now: float, random: Random) -> float:
        """The delay of a packet that enters at `now`, which must not decrease between calls."""
        if not self.jitter_s or not self.latency_s:
            return self.latency_s
        knot, share = divmod(now / (JITTER_MEMORY * self.jitter_s), 1.0)
        if knot != self._knot:
            self._here = self._there if knot == self._knot + 1 else random.gauss(0.0, 1.0)
            self._knot, self._there = int(knot), random.gauss(0.0, 1.0)
        mood = (self._here * (1.0 - share) + self._there * share) / math.hypot(1.0 - share, share)  # variance 1
        return jittered(self.latency_s, self.jitter_s, mood)


@dataclass(slots=True)
class Count:
    """The bytes that a server has sent, and the packets that it has dropped."""

    bytes: int = 0
    dropped: int = 0


@dataclass(slots=True)
class _Queue:
    waiting: deque[tuple[Packet, int, float, Any]] = field(default_factory=deque)
    bytes: int = 0
    credit: int = 0


Pass = Callable[[float, Packet, int, float, Any], None]
"""Called when a packet starts to leave a server: start time, packet, bytes, end time, and the caller's note."""


class Server:
    """Sends one packet at a time at `rate` bytes/s, and queues up to `depth_s` seconds of traffic."""

    def __init__(self, rate: float, depth_s: float, agenda: Agenda, then: Pass) -> None:
        self.rate, self.depth_s, self.count = rate, depth_s, Count()
        self._agenda, self._then = agenda, then
        self._free_s = -math.inf  # when the packet being sent has left
        self._queues = defaultdict[Flow, _Queue](_Queue)  # flows that wait, in the order of their turns
        self.backlog_bytes = 0
        self._longest = 1500  # bytes; of all packets so far
        self._asked = False  # `_next` is on the agenda

    def accept(self, now: float, flow: Flow, packet: Packet, size: int, whole_s: float, note: Any) -> None:
        """Take a packet whose first byte is here now and whose last one comes at `whole_s`."""
        self._longest = max(self._longest, size)
        if self._free_s <= now and not self.backlog_bytes:
            self._send(now, packet, size, whole_s, note)
            return
        queue = self._queues[flow]
        queue.waiting.append((packet, size, whole_s, note))
        queue.bytes += size
        self.backlog_bytes += size
        if self.backlog_bytes > max(LEAST_PACKETS * self._longest, self.rate * self.depth_s):
            self._drop()
        self._ask()

    def _ask(self) -> None:
        if self.backlog_bytes and not self._asked:
            self._asked = True
            self._agenda.at(self._free_s, self._next)

    def _drop(self) -> None:
        """Drop the newest packet of the longest queue, which is what keeps a greedy flow from starving the others."""
        flow = max(self._queues, key=lambda flow: self._queues[flow].bytes)
        queue = self._queues[flow]
        _, size, _, _ = queue.waiting.pop()
        queue.bytes -= size
        self.backlog_bytes -= size
        self.count.dropped += 1
        if not queue.waiting:
            del self._queues[flow]

    def _next(self, now: float) -> None:
        """Send the next packet, by deficit round robin."""
        self._asked = False
        while self._queues:
            flow, queue = next(iter(self._queues.items()))
            if queue.credit < queue.waiting[0][1]:  # its turn is over: to the end of the line, with new credit
                del self._queues[flow]
                self._queues[flow] = queue
                queue.credit += self._longest
                continue
            packet, size, whole_s, note = queue.waiting.popleft()
            queue.credit -= size
            queue.bytes -= size
            self.backlog_bytes -= size
            if not queue.waiting:
                del self._queues[flow]
            self._send(now, packet, size, whole_s, note)
            break
        self._ask()

    def _send(self, now: float, packet: Packet, size: int, whole_s: float, note: Any) -> None:
        self._free_s = max(now, self._free_s) + size / self.rate
        self.count.bytes += size
        self._then(now, packet, size, max(self._free_s, whole_s), note)


class Agenda:
    """An event queue ordered by time, and at equal times by insertion."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._number = 0

    def at(self, when: float, what: Callable[..., None], *arguments: Any) -> None:
        """Call ``what(when, *arguments)`` at `when`."""
        self._number += 1
        heapq.heappush(self._heap, (when, self._number, what, arguments))

    @property
    def pending(self) -> int:
        """The number of events."""
        return len(self._heap)

    def next_time(self) -> float:
        """The time of the next event, or infinity."""
        return self._heap[0][0] if self._heap else math.inf

    def advance(self, now: float) -> float:
        """Run all due events and return the largest lateness in seconds."""
        late = 0.0
        while self._heap and self._heap[0][0] <= now:
            when, _, what, arguments = heapq.heappop(self._heap)
            late = max(late, now - when)
            what(when, *arguments)
        return late


class Shaper:
    """The network between hosts, which are numbered.

    Args:
        deliver: called with the target and the packet when its last byte has arrived.
        up, down: bytes/s of each host's uplink and downlink.
        ways: (source, target) → link.
        pipes: name → bytes/s.
        depth_s: depth of every queue.
        spoil: returns a packet with one bit flipped.
    """

    def __init__(
        self,
        deliver: Callable[[int, Packet], None],
        *,
        up: Mapping[int, float],
        down: Mapping[int, float],
        ways: Mapping[tuple[int, int], ShapedLink],
        pipes: Mapping[str, float],
        depth_s: float = 0.2,
        seed: int = 0,
        spoil: Callable[[Packet, Random], Packet] = lambda packet, random: packet,
    ) -> None:
        self._spoil = spoil
        self.agenda, self.ways = Agenda(), dict(ways)
        self.lost = 0
        self._deliver, self._random = deliver, Random(seed)
        self.up = {n: Server(rate, depth_s, self.agenda, self._left_host) for n, rate in up.items()}
        self.pipes = {p: Server(rate, depth_s, self.agenda, self._left_pipe) for p, rate in pipes.items()}
        self.down = {n: Server(rate, depth_s, self.agenda, self._arrived) for n, rate in down.items()}

    def rate(self, src: int, dst: int) -> float:
        """The bottleneck bandwidth from host `src` to host `dst`, in bytes/s."""
        return min(self.up[src].rate, self.pipes[self.ways[src, dst].pipe].rate, self.down[dst].rate)

    def offer(self, now: float, src: int, dst: int, flow: Flow, packet: Packet, size: int) -> None:
        """Host `src` sends a packet of `size` bytes to host `dst`; packets of one `flow` stay in order."""
        way = self.ways.get((src, dst))
        if way is None or not way.up:
            self.lost += 1
            return
        self.up[src].accept(now, flow, packet, size, now, (way, dst, flow))

    def _left_host(self, now: float, packet: Packet, size: int, end: float, note: tuple[ShapedLink, int, Flow]) -> None:
        self.pipes[note[0].pipe].accept(now, note[2], packet, size, end, note)

    def _left_pipe(self, now: float, packet: Packet, size: int, end: float, note: tuple[ShapedLink, int, Flow]) -> None:
        way = note[0]
        if not way.up or (way.loss and self._random.random() < way.loss):
            self.lost += 1
            return
        if way.corrupt and self._random.random() < way.corrupt:
            packet = self._spoil(packet, self._random)
        way.head_s = max(way.head_s, now + way.delay(now, self._random))  # keep packets in order
        way.tail_s = max(way.tail_s, end + (way.head_s - now))
        self.agenda.at(way.head_s, self._came_through, packet, size, way.tail_s, note)

    def _came_through(
        self, now: float, packet: Packet, size: int, end: float, note: tuple[ShapedLink, int, Flow]
    ) -> None:
        if note[0].up:
            self.down[note[1]].accept(now, note[2], packet, size, end, note)
        else:
            self.lost += 1

    def _arrived(self, now: float, packet: Packet, size: int, end: float, note: tuple[ShapedLink, int, Flow]) -> None:
        self.agenda.at(end, self._hand_over, packet, note)

    def _hand_over(self, now: float, packet: Packet, note: tuple[ShapedLink, int, Flow]) -> None:
        if note[0].up:
            self._deliver(note[1], packet)
        else:
            self.lost += 1
