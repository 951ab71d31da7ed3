"""The packet network model: finite queues, and senders with TCP congestion control.

Each ordered pair of devices has one connection, which sends its messages in order and keeps its congestion window
(`shoal.core.network.window`) between them. Packets pass the source's uplink, the link's pipe and the destination's
downlink. Each serves waiting connections round-robin, like Linux's fair queueing and the lab, and when full drops from
the longest backlog. A packet is acknowledged a round trip later. A loss is noticed when its acknowledgement would have
arrived, and delays everything sent after it.

Not modelled: headers, the bandwidth of acknowledgements, timeouts, and losses other than by full queues.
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
    """`unsent` bytes are not yet sent, or were lost; `in_flight` packets are not known to have passed all queues.
    `through` is the time when the last one has."""

    number: int
    unsent: float
    in_flight: int = 0
    through: float = math.inf


@dataclass(slots=True, eq=False)
class _Connection:
    """A connection from one device to another.

    Attributes:
        path: the queues that a packet passes; the first is a rate limiter while the path is capped at `most`.
        in_flight: unacknowledged packets.
        messages: active messages, in order; those in `unsent` have bytes left to send.
        heard: time of the last acknowledgement.
    """

    queues: tuple[_Queue, ...]
    round_trip: float
    window: Window
    path: tuple[_Queue, ...] = ()
    most: float = math.inf  # bytes/s
    in_flight: int = 0
    messages: deque[_Message] = field(default_factory=deque)
    unsent: deque[_Message] = field(default_factory=deque)
    heard: float = 0.0


_Packet = tuple[_Connection, _Message, int, float, float]
"""Connection, message, queues left to pass, bytes, and the arrival time of the last byte."""


@dataclass(slots=True, eq=False)
class _Queue:
    """Sends `capacity` bytes/s and is busy until `free`. It holds `held` of at most `room` bytes, in one backlog per
    connection; `lines` is in round-robin order."""

    capacity: float
    room: float
    free: float = 0.0
    held: float = 0.0
    lines: dict[_Connection, deque[_Packet]] = field(default_factory=dict)


class PacketNetwork(MessageNetwork[_Connection]):
    """A `Network` of packets."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.packets = 0
        """The number of packets sent so far."""
        self._queues: dict[str, _Queue] = {}
        self._most: Most | None = None
        self._events: list[tuple[float, int, Callable[[Any], None], Any]] = []  # heap of (time, number, handler, arg)
        self._count = 0

    def cancel(self, flows: Iterable[int], now: float) -> None:
        """As `Network.cancel`. Packets in flight still use the network."""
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
        """As `Network.limit`. Packets in flight are unaffected."""
        self._move(now)
        self._most = most
        for (src, dst), connection in self._connections.items():
            self._gate(connection, src, dst)
            self._push(now, self._begin, connection)

    def next_completion(self, until: float = math.inf) -> float:
        """As `Network.next_completion`."""
        events = self._events
        while events and events[0][0] <= until and not self._ended:
            self._now, _, handler, argument = heapq.heappop(events)
            handler(argument)
        if self._ended:
            return self._now
        return events[0][0] if events else math.inf

    def _push(self, when: float, handler: Callable[[Any], None], argument: Any) -> None:
        self._count += 1
        heapq.heappush(self._events, (when, self._count, handler, argument))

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
        return _Queue(capacity, max(SHORTEST * PACKET, QUEUE_S * capacity))

    def _gate(self, connection: _Connection, src: str, dst: str) -> None:
        """Apply the current `limit` to `connection`."""
        most = math.inf if self._most is None else self._most(src, dst)
        if most != connection.most or not connection.path:
            gate = (self._queue(most),) if 0.0 < most < math.inf else ()
            connection.most = most
            connection.path = (*gate, *connection.queues)

    def _begin(self, connection: _Connection) -> None:
        """Resume sending after a new message or a change of limit."""
        if not connection.in_flight and self._now > connection.heard and connection.unsent and connection.most:
            connection.window.rested(self._now - connection.heard)
            connection.heard = self._now
        self._send(connection)

    def _send(self, connection: _Connection) -> None:
        """Send what the window allows."""
        unsent = connection.unsent
        window = connection.window
        while unsent and connection.in_flight + 1 <= window.size and connection.most:
            message = unsent[0]
            if message.unsent > PACKET:
                size = PACKET
                message.unsent -= PACKET
            else:
                size = message.unsent
                message.unsent = 0.0
                unsent.popleft()
            connection.in_flight += 1
            message.in_flight += 1
            self.packets += 1
            self._forward((connection, message, len(connection.path), size, self._now))

    def _acknowledged(self, connection: _Connection) -> None:
        """Handle an acknowledgement."""
        connection.window.acknowledged(self._now, connection.in_flight)
        connection.in_flight -= 1
        connection.heard = self._now
        if connection.unsent:
            self._send(connection)

    def _lost(self, packet: _Packet) -> None:
        """Handle the loss of `packet`, at the time when its acknowledgement was due."""
        connection, message, _, size, _ = packet
        connection.window.lost(self._now, connection.in_flight)
        connection.in_flight -= 1
        connection.heard = self._now
        message.in_flight -= 1
        if message.number in self._carrier:
            if not message.unsent:
                connection.unsent.appendleft(message)
            message.unsent += size
        self._send(connection)

    def _arrive(self, connection: _Connection) -> None:
        """End the delivered messages at the head of the connection."""
        messages = connection.messages
        while messages and messages[0].through <= self._now:
            self._end(messages.popleft().number)

    # ------------------------------------------------------------------------------------------------ queues

    def _forward(self, packet: _Packet) -> None:
        """Forward `packet` through idle queues, until it is delivered or has to wait."""
        now = self._now
        connection, message, hops, size, whole = packet
        while hops:
            queue = connection.path[-hops]
            if queue.lines or queue.free > now:
                self._wait(queue, (connection, message, hops, size, whole))
                return
            free = now + size / queue.capacity
            queue.free = free
            if free > whole:
                whole = free
            hops -= 1
        self._push(whole + connection.round_trip, self._acknowledged, connection)
        message.in_flight -= 1
        if not message.in_flight and not message.unsent:
            message.through = whole
            self._push(whole, self._arrive, connection)

    def _wait(self, queue: _Queue, packet: _Packet) -> None:
        lines = queue.lines
        connection = packet[0]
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
            answer = queue.free + len(line) * len(lines) * PACKET / queue.capacity + longest.round_trip
            self._push(answer, self._lost, dropped)
            if not line:
                del lines[longest]

    def _next(self, queue: _Queue) -> None:
        """Send a packet of the next connection in `queue`."""
        lines = queue.lines
        turn = next(iter(lines))
        line = lines.pop(turn)
        connection, message, hops, size, whole = line.popleft()
        queue.held -= size
        free = self._now + size / queue.capacity
        queue.free = free
        if line:
            lines[turn] = line
        if lines:
            self._push(free, self._next, queue)
        self._forward((connection, message, hops - 1, size, max(whole, free)))
