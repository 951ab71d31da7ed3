"""Spreads a lossy link's bulk traffic over further QUIC connections.

iroh's congestion control takes every lost packet for congestion, and offers no alternative. Random loss therefore caps
each connection's window, and n connections carry n times as much. They are used only while the loss is not congestion.
All share one pair of UDP ports, so they need no further hole punching, and a router's fair queueing sees one flow.

    opener → acceptor    number of the side connection (1)        acceptor → opener    the same
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle, islice
from typing import Any

from shoal.transport import Malformed
from shoal.transport.peering.engine import BYE, hang_up, iroh, path, seen

MOST_CONNECTIONS = 16
STEP = 5
"""Connections that are added at a time."""
SAMPLE_S = 0.25
BUSY_PACKETS = 10
"""Fewer packets from one sample to the next are only heartbeats."""
LOSSES = 4
"""Loss events per connection from which a rate is estimated."""
LEAST_LOSS = 2e-4
LOSS_GROWTH = 2.5
"""Random loss does not depend on the traffic. A rate that has grown by this factor comes from a full, short queue."""
NEAR_S = 0.005
"""With a shorter round trip, even a small window fills the link."""
QUEUE_S = 0.025
QUEUED_SAMPLES = 3
"""The link is full if the round trip has grown by this much in so many samples in a row. A busy CPU delays some."""
HOLD_S = 60.0
"""No connection is added for this long after more of them have done harm, or could not be opened."""
OPEN_S = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """What all connections to a peer have sent since the last sample. A burst of lost packets is one loss event."""

    at: float
    packets: int
    losses: int
    round_trip_s: float


class WidthControl:
    """Chooses `width`, the number of connections on one network path."""

    def __init__(self) -> None:
        self.width = 1
        self._shortest_s = math.inf
        self._first_loss = 0.0  # with one connection
        self._packets = 0
        self._losses = 0
        self._queued_samples = 0
        self._held_until = -math.inf

    def observe(self, sample: Sample) -> None:
        self._shortest_s = min(self._shortest_s, sample.round_trip_s)
        if sample.round_trip_s > self._shortest_s + QUEUE_S:
            self._queued_samples += 1
            if self._queued_samples % QUEUED_SAMPLES == 0:
                self._set(self.width * 2 // 3)
            return
        self._queued_samples = 0
        self._packets += sample.packets
        self._losses += sample.losses
        if self._shortest_s < NEAR_S or sample.at < self._held_until or self._packets * LEAST_LOSS > self._losses + 2:
            self._set(1)
        elif self._losses >= LOSSES * self.width:
            self._judge(self._losses / max(self._packets, 1), sample.at)

    def hold(self, now: float) -> None:
        self._held_until = now + HOLD_S
        self._set(1)

    def _judge(self, loss: float, now: float) -> None:
        if self.width == 1:
            self._first_loss = loss * (1 + 1 / math.sqrt(self._losses))  # so few events have a large standard error
        if loss > LOSS_GROWTH * self._first_loss:
            self.hold(now)
        else:
            self._set(self.width + STEP)

    def _set(self, width: int) -> None:
        self.width = min(max(width, 1), MOST_CONNECTIONS)
        self._packets = 0
        self._losses = 0


def _numbers(width: int) -> range:
    """The connections for bulk traffic. If there are several, the main one, 0, is left to urgent frames and tunnels."""
    return range(1, width + 1) if width > 1 else range(1)


class SideConnections:
    """The further connections of the connection `main`. Each end opens those on which it sends.

    Args:
        dial: opens one to the peer's endpoint.
    """

    def __init__(self, main: Any, dial: Callable[[str], Awaitable[Any]]) -> None:
        self.width = 1
        """The number of connections for bulk traffic."""
        self._main = main
        self._dial = dial
        self._outgoing = {0: main}
        self._incoming = {0: main}
        self._control = WidthControl()
        self._priority = 0
        self._place = ""
        self._totals = (0, 0)
        self._busy = asyncio.Event()
        self.task = asyncio.get_running_loop().create_task(self._follow(), name="follow the loss")

    def wake(self) -> None:
        """Follow the link until it is idle again."""
        self._busy.set()

    def statistics(self) -> dict[int, Any]:
        """Of each outgoing connection's present path. Probes of other paths are often lost, and do not count."""
        paths = {number: path(connection) for number, connection in self._outgoing.items()}
        return {number: taken.stats for number, taken in paths.items() if taken is not None}

    def connections(self) -> list[Any]:
        """All, in both directions, including the main one."""
        return [*self._outgoing.values(), *(side for number, side in self._incoming.items() if number)]

    async def accept(self, side: Any) -> bool:
        """Take a connection that the peer has opened; False if it is not wanted."""
        stream = await side.accept_bi()
        (number,) = await stream.recv().read_exact(1)
        if not 0 < number <= MOST_CONNECTIONS or not self._incoming:
            return False
        self._incoming[number] = side
        await stream.send().write_all(bytes([number]))
        return True

    async def open_streams(self, width: int, count: int) -> list[Any]:
        """`count` new streams, in turn on `width` connections."""
        streams = [await self._outgoing[number].open_uni() for number in islice(cycle(_numbers(width)), count)]
        self._priority -= 1  # the peer reads the earlier streams first
        for stream in streams:
            if width > 1:
                await stream.set_priority(self._priority)
            await stream.write_all(b"+")  # the peer learns of a stream with its first byte
        return streams

    async def accept_streams(self, width: int, count: int) -> list[Any]:
        """The other ends of the peer's `open_streams`."""
        if not 0 < width <= MOST_CONNECTIONS or any(number not in self._incoming for number in _numbers(width)):
            raise Malformed(f"it has not opened {width} connections")
        streams = [await self._incoming[number].accept_uni() for number in islice(cycle(_numbers(width)), count)]
        for stream in streams:
            await stream.read_exact(1)
        return streams

    def close(self, code: int) -> None:
        """Close all connections, including the main one."""
        self.task.cancel()
        for connection in (*self._outgoing.values(), *self._incoming.values()):
            hang_up(connection, code)
        self._incoming.clear()

    async def _follow(self) -> None:
        while True:
            sample = self._sample()
            if sample is not None:
                self._control.observe(sample)
                missing = [number for number in _numbers(self._control.width) if number not in self._outgoing]
                if not all(await asyncio.gather(*map(self._open, missing))):
                    self._control.hold(sample.at)
            self.width = self._control.width
            if sample is None or sample.packets < BUSY_PACKETS:
                await self._busy.wait()
            self._busy.clear()
            await asyncio.sleep(SAMPLE_S)

    def _sample(self) -> Sample | None:
        """None without a direct path: a relay or a tunnel loses packets only when it is full."""
        place = seen(self._main)
        paths = self.statistics()
        before = self._totals
        packets = sum(each.udp_tx_datagrams for each in paths.values())
        self._totals = (packets, sum(each.congestion_events for each in paths.values()))
        if place != self._place:
            self._place = place
            self._control = WidthControl()
            before = self._totals
        round_trips_ms = [paths[number].rtt_ms for number in _numbers(self.width) if number in paths]
        if not place or not round_trips_ms:
            return None
        return Sample(
            at=asyncio.get_running_loop().time(),
            packets=max(self._totals[0] - before[0], 0),
            losses=max(self._totals[1] - before[1], 0),
            round_trip_s=min(round_trips_ms) / 1000,
        )

    async def _open(self, number: int) -> bool:
        side = None
        try:
            with suppress(TimeoutError, iroh().IrohError):
                async with asyncio.timeout(OPEN_S):
                    side = await self._dial(self._place)
                    stream = await side.open_bi()
                    await stream.send().write_all(bytes([number]))
                    await stream.recv().read_exact(1)
                self._outgoing[number] = side
        finally:
            if side is not None and number not in self._outgoing:
                hang_up(side, BYE)
        return number in self._outgoing
