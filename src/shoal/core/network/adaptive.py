"""The adaptive network model: TCP windows as in the packet model, over streams that share links as in the fluid model.

After an idle period a connection sends a window of packets in one *burst*, waits for the first acknowledgement, and
sends a larger one. Once its window fills its share of the path, messages are *steady* streams until another flow starts
or ends. A message thus costs a few bursts to simulate instead of thousands of packets.

Sources: "HyGra" (2026), arXiv 2603.12671, simulates transients in detail and steady phases as streams; "Wormhole"
(NSDI 2026), arXiv 2602.10615, finds that training traffic is nearly always steady.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from shoal.cluster import Cluster
from shoal.core.network.fluid import FluidNetwork
from shoal.core.network.interface import Most
from shoal.core.network.messages import PACKET, QUEUE_S, SHORTEST, MessageNetwork
from shoal.core.network.window import Window


@dataclass(slots=True, eq=False)
class _Message:
    number: int
    unsent: float  # bytes


@dataclass(slots=True, eq=False)
class _Connection:
    """A connection from one device to another, which sends its `messages` in order.

    Attributes:
        full: its capacity in bytes/s.
        trip: seconds from the start of a burst to its first acknowledgement.
        flying: (time of acknowledgement, bytes) of each unacknowledged burst.
        before: bytes of the last acknowledged burst.
        began: start of the current burst, which has `sent` bytes and may send `left` more.
        heard: time of the last acknowledgement.
        waits: it is blocked until an acknowledgement arrives.
        stream: number of its current stream, of `size` bytes at `rate`; 0: none.
    """

    src: str
    dst: str
    full: float
    trip: float
    window: Window
    messages: deque[_Message] = field(default_factory=deque)
    flying: deque[tuple[float, float]] = field(default_factory=deque)
    before: float = 0.0
    began: float = 0.0
    sent: float = 0.0
    left: float = 0.0
    heard: float = 0.0
    waits: bool = False
    stream: int = 0
    size: float = 0.0
    rate: float = 0.0


class AdaptiveNetwork(MessageNetwork[_Connection]):
    """A `Network` of windows and streams."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.streams = 0
        """The number of streams started so far."""
        self._fluid = FluidNetwork(cluster)
        self._sender: dict[int, _Connection] = {}  # of each stream
        self._answers: list[tuple[float, int, _Connection]] = []  # heap of awaited acknowledgements, by time
        self._faster: dict[_Connection, None] = {}  # steady streams whose share has outgrown their window

    def cancel(self, flows: Iterable[int], now: float) -> None:
        """As `Network.cancel`. Bytes in flight still use the network."""
        self._move(now)
        for flow in flows:
            connection = self._carrier.pop(flow, None)
            if connection is not None:
                cut = connection.stream and connection.messages[0].number == flow
                if cut:
                    self._cut(connection)
                connection.messages = deque(message for message in connection.messages if message.number != flow)
                if cut:
                    self._burst(connection)

    def limit(self, most: Most | None, now: float) -> None:
        """As `Network.limit`."""
        self._move(now)
        self._fluid.limit(most, now)

    def next_completion(self, until: float = math.inf) -> float:
        """As `Network.next_completion`."""
        while not self._ended:
            left = self._fluid.next_completion()
            if self._faster:
                faster, self._faster = self._faster, {}
                for connection in faster:
                    self._cut(connection)
                    self._burst(connection)
                continue
            when = min(left, self._answers[0][0]) if self._answers else left
            if when > until or when == math.inf:
                return when
            self._now = when
            for stream in self._fluid.advance(when):
                self._stream_done(self._sender[stream])
            while self._answers and self._answers[0][0] == when:
                connection = heapq.heappop(self._answers)[2]
                connection.waits = False
                self._process_acks(connection)
                self._burst(connection)
        return self._now

    def _connect(self, src: str, dst: str) -> _Connection:
        full, trip = self.bandwidth(src, dst), self._round_trip(src, dst)
        return _Connection(src, dst, full, trip + PACKET / full, Window(trip))

    def _post(self, connection: _Connection, number: int, nbytes: float) -> None:
        connection.messages.append(_Message(number, nbytes))
        if not connection.stream and not connection.waits:
            self._process_acks(connection)
            if self._now > connection.heard:
                connection.window.rested(self._now - connection.heard)
                connection.before = 0.0
            self._burst(connection)

    # ----------------------------------------------------------------------------------------------- streams

    def _send(self, connection: _Connection) -> None:
        """Send the next message, or more of it: all if its stream is steady, else what the window allows."""
        if not connection.messages:
            connection.heard = self._now + connection.trip
            self._close(connection)
            return
        steady = self._fills(connection, connection.rate)
        if not steady and connection.left <= 0.0:
            self._close(connection)
            self._burst(connection)
            return
        unsent = connection.messages[0].unsent
        self.streams += 1
        connection.stream, connection.size = self.streams, unsent if steady else min(unsent, connection.left)
        self._sender[self.streams] = connection
        self._fluid.start(self.streams, connection.src, connection.dst, connection.size, self._now, self._watch)

    def _watch(self, stream: int, rate: float) -> None:
        connection = self._sender[stream]
        connection.rate = rate
        if connection.size > connection.left and not self._fills(connection, rate):
            self._faster[connection] = None

    def _fills(self, connection: _Connection, rate: float) -> bool:
        """Whether the window is large enough for this rate."""
        return connection.full == math.inf or connection.window.size * PACKET >= rate * connection.trip

    def _stream_done(self, connection: _Connection) -> None:
        """Handle a stream that has been sent completely."""
        self._count(connection, connection.size)
        message = connection.messages[0]
        if message.unsent <= 0.0:
            connection.messages.popleft()
            self._end(message.number)
        self._send(connection)

    def _cut(self, connection: _Connection) -> None:
        """End its stream and its burst early."""
        left = self._fluid.left(connection.stream, self._now)
        self._fluid.cancel([connection.stream], self._now)
        self._count(connection, connection.size - left)
        self._close(connection)

    def _count(self, connection: _Connection, sent: float) -> None:
        """Account for a stream that ended after `sent` bytes."""
        del self._sender[connection.stream]
        connection.stream = 0
        connection.messages[0].unsent -= sent
        connection.left -= sent
        connection.sent += sent

    # ------------------------------------------------------------------------------------------------ bursts

    def _burst(self, connection: _Connection) -> None:
        """Start to send what the window allows, or wait for an acknowledgement."""
        flying = connection.flying
        connection.left = connection.window.size * PACKET - sum(sent for _, sent in flying)
        if flying and connection.left < PACKET and not self._fills(connection, connection.full):
            connection.waits = True
            self.streams += 1
            heapq.heappush(self._answers, (flying[0][0], self.streams, connection))
            return
        connection.began, connection.rate = self._now, connection.full
        self._send(connection)

    def _close(self, connection: _Connection) -> None:
        """End the current burst."""
        if connection.sent:
            connection.flying.append((connection.began + connection.trip, connection.sent))
            connection.sent = 0.0
        self._process_acks(connection)

    def _process_acks(self, connection: _Connection) -> None:
        """Process the acknowledgements that have arrived."""
        flying = connection.flying
        while flying and flying[0][0] <= self._now:
            total = sum(sent for _, sent in flying)
            sent = flying.popleft()[1]
            total = max(total, connection.before + sent / 2.0)  # it overlapped the previous burst's acknowledgements
            connection.before = sent
            rate = connection.rate / PACKET
            most = rate * (connection.trip + max(SHORTEST * PACKET / connection.full, QUEUE_S))
            connection.window.answered(self._now, sent / PACKET, total / PACKET, rate, most)
