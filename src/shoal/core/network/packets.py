"""The network by packets: queues that fill and overflow, and senders that find out how much they may send.

There is one connection from each device to each other one. It sends messages one after the other, and its window
(`shoal.core.network.window`) lasts from one to the next. Packets go through the source's uplink, the link's pipe and
the
destination's downlink. Connections that wait for one of these take turns, as in Linux's fair queues and in the lab, and
what finds no room is dropped from the longest line. What has come through is acknowledged a round trip later; a loss is
noticed when its acknowledgement would have come, and holds up all that was sent after it.

Acknowledgements need no bandwidth, there are no headers, and no loss but by full queues.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from shoal.cluster import Cluster
from shoal.core.network.interface import Most
from shoal.core.network.messages import PACKET, QUEUE_S, SHORTEST, MessageNetwork
from shoal.core.network.underlay import ways
from shoal.core.network.window import Window

_ALONG = ("up", "pipe", "down")  # in the order in which a packet meets them


@dataclass(slots=True, eq=False)
class _Message:
    """`unsent` bytes have not left yet, or were lost; `flying` packets are not through, as far as is known. All have
    been `through` since then."""

    number: int
    unsent: float
    flying: int = 0
    through: float = math.inf


@dataclass(slots=True, eq=False)
class _Connection:
    """From one device to another.

    Attributes:
        path: the queues that a packet goes through; the first of them is a gate while the way is limited to `most`.
        flying: packets without an answer.
        messages: under way, in order; those in `unsent` have something to send.
        heard: when the last answer came.
    """

    queues: tuple[_Queue, ...]
    round_trip: float
    window: Window
    path: tuple[_Queue, ...] = ()
    most: float = math.inf  # bytes/s
    flying: int = 0
    messages: deque[_Message] = field(default_factory=deque)
    unsent: deque[_Message] = field(default_factory=deque)
    heard: float = 0.0


_Packet = tuple[_Connection, _Message, int, float, float]
"""Whose it is, queues that it has still to go through, its bytes, and when the last of them is there."""


@dataclass(slots=True, eq=False)
class _Queue:
    """Sends `capacity` bytes/s, and is busy until `free`. It has `room` for so many bytes; `held` are in the lines of
    connections, which are in the order of their turns."""

    capacity: float
    room: float
    free: float = 0.0
    held: float = 0.0
    lines: dict[_Connection, deque[_Packet]] = field(default_factory=dict)


class PacketNetwork(MessageNetwork[_Connection]):
    """A `Network` of packets.

    Args:
        packet: bytes of a packet.
    """

    def __init__(self, cluster: Cluster, *, packet: int = PACKET) -> None:
        super().__init__(cluster, packet=packet)
        self.packets = 0
        """Sent so far."""
        self._queues: dict[str, _Queue] = {}
        self._most: Most | None = None
        self._agenda: list[tuple[float, int, Callable[[Any], None], Any]] = []  # heap of (when, number, what, to what)
        self._count = 0

    def cancel(self, flows: Iterable[int], now: float) -> None:
        """As `Network.cancel`. Packets on their way go on, for nothing."""
        self._move(now)
        for flow in flows:
            connection = self._carrier.pop(flow, None)
            if connection is not None:
                for messages in (connection.messages, connection.unsent):
                    left = [message for message in messages if message.number != flow]
                    messages.clear()
                    messages.extend(left)
                self._push(now, self._arrive, connection)  # others may have waited for it

    def limit(self, most: Most | None, now: float) -> None:
        """As `Network.limit`. What has been sent goes on as it was."""
        self._move(now)
        self._most = most
        for (src, dst), connection in self._connections.items():
            self._gate(connection, src, dst)
            self._push(now, self._begin, connection)

    def next_completion(self, until: float = math.inf) -> float:
        """As `Network.next_completion`."""
        agenda = self._agenda
        while agenda and agenda[0][0] <= until and not self._ended:
            self._now, _, happen, what = heapq.heappop(agenda)
            happen(what)
        if self._ended:
            return self._now
        return agenda[0][0] if agenda else math.inf

    def _push(self, when: float, happen: Callable[[Any], None], what: Any) -> None:
        self._count += 1
        heapq.heappush(self._agenda, (when, self._count, happen, what))

    # ------------------------------------------------------------------------------------------- connections

    def _connect(self, src: str, dst: str) -> _Connection:
        crossed = ways(self.cluster, src, dst)
        for name, capacity in crossed.items():
            if name not in self._queues:
                self._queues[name] = self._queue(capacity)
        queues = tuple(self._queues[name] for along in _ALONG for name in crossed if name.startswith(f"{along} "))
        trip = self._round_trip(src, dst)
        connection = _Connection(queues, trip, Window(trip))
        self._gate(connection, src, dst)
        return connection

    def _post(self, connection: _Connection, number: int, nbytes: float) -> None:
        message = _Message(number, nbytes)
        connection.messages.append(message)
        if nbytes and connection.queues:
            connection.unsent.append(message)
            self._push(self._now, self._begin, connection)
        else:  # nothing holds it up
            message.through = self._now
            self._push(self._now, self._arrive, connection)

    def _queue(self, capacity: float) -> _Queue:
        return _Queue(capacity, max(SHORTEST * self._packet, QUEUE_S * capacity))

    def _gate(self, connection: _Connection, src: str, dst: str) -> None:
        """Let `connection` carry no more than it may."""
        most = math.inf if self._most is None else self._most(src, dst)
        if most != connection.most or not connection.path:
            gate = (self._queue(most),) if 0.0 < most < math.inf else ()
            connection.most, connection.path = most, (*gate, *connection.queues)

    def _begin(self, connection: _Connection) -> None:
        """There is more to send, or the way is another."""
        if not connection.flying and self._now > connection.heard and connection.unsent and connection.most:
            connection.window.rested(self._now - connection.heard)
            connection.heard = self._now
        self._send(connection)

    def _send(self, connection: _Connection) -> None:
        """Send what the window allows."""
        unsent, window, packet = connection.unsent, connection.window, self._packet
        while unsent and connection.flying + 1 <= window.size and connection.most:
            message = unsent[0]
            if message.unsent > packet:
                size = packet
                message.unsent -= packet
            else:
                size, message.unsent = message.unsent, 0.0
                unsent.popleft()
            connection.flying += 1
            message.flying += 1
            self.packets += 1
            self._go_on((connection, message, len(connection.path), size, self._now))

    def _answered(self, connection: _Connection) -> None:
        """A packet's acknowledgement is back."""
        connection.window.acknowledged(self._now, connection.flying)
        connection.flying -= 1
        connection.heard = self._now
        if connection.unsent:
            self._send(connection)

    def _lost(self, packet: _Packet) -> None:
        """The acknowledgement of `packet` would be back."""
        connection, message, _, size, _ = packet
        connection.window.lost(self._now, connection.flying)
        connection.flying -= 1
        connection.heard = self._now
        message.flying -= 1
        if message.number in self._carrier:
            if not message.unsent:
                connection.unsent.appendleft(message)
            message.unsent += size
        self._send(connection)

    def _arrive(self, connection: _Connection) -> None:
        """The first messages are through, and maybe more that have waited for them."""
        messages = connection.messages
        while messages and messages[0].through <= self._now:
            self._end(messages.popleft().number)

    # ------------------------------------------------------------------------------------------------ queues

    def _go_on(self, packet: _Packet) -> None:
        """The first byte of `packet` has come to a queue. It passes those at once where nobody is."""
        now = self._now
        connection, message, hops, size, whole = packet
        while hops:
            queue = connection.path[-hops]
            if queue.lines or queue.free > now:
                self._wait(queue, (connection, message, hops, size, whole))
                return
            queue.free = free = now + size / queue.capacity
            if free > whole:
                whole = free
            hops -= 1
        self._push(whole + connection.round_trip, self._answered, connection)
        message.flying -= 1
        if not message.flying and not message.unsent:
            message.through = whole
            self._push(whole, self._arrive, connection)

    def _wait(self, queue: _Queue, packet: _Packet) -> None:
        lines, connection = queue.lines, packet[0]
        if not lines:
            self._push(queue.free, self._next, queue)
        if connection in lines:
            lines[connection].append(packet)
        else:
            lines[connection] = deque((packet,))
        queue.held += packet[3]
        if queue.held > queue.room:
            longest = max(lines, key=lambda connection: len(lines[connection]))
            line = lines[longest]
            dropped = line.pop()
            queue.held -= dropped[3]
            answer = queue.free + len(line) * len(lines) * self._packet / queue.capacity + longest.round_trip
            self._push(answer, self._lost, dropped)
            if not line:
                del lines[longest]

    def _next(self, queue: _Queue) -> None:
        """`queue` is free for the connection whose turn it is."""
        lines = queue.lines
        turn = next(iter(lines))
        line = lines.pop(turn)
        connection, message, hops, size, whole = line.popleft()
        queue.held -= size
        queue.free = free = self._now + size / queue.capacity
        if line:
            lines[turn] = line
        if lines:
            self._push(free, self._next, queue)
        self._go_on((connection, message, hops - 1, size, max(whole, free)))
