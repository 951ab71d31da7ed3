"""The QUIC connection to one peer. Urgent frames have a stream of their own, so they never wait behind a tensor."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Protocol

from shoal.core.world import Tag
from shoal.transport import URGENT, Frame, Limits, Malformed, OnFrame
from shoal.transport.frame import pack, view
from shoal.transport.outbox import Outbox
from shoal.transport.peering._protocol import Traffic
from shoal.transport.peering.engine import BYE, MALFORMED, reason, said
from shoal.transport.peering.handshake import Agreed
from shoal.transport.peering.striping import StripedStream
from shoal.transport.peering.upload_limit import UploadLimit
from shoal.transport.peering.widening import SideConnections
from shoal.transport.reader import Reader

PIECE_BYTES = 1 << 20
"""Size of one write; other tasks may run between writes."""
_JOINED_BYTES = 512 * 1024  # smaller parts are merged: each call into iroh costs 0.1 ms
_LONGEST_PAUSE_S = 0.025
"""Between reads of one tensor. A read through iroh takes several times the CPU time of one from a socket."""
_RATE_SECONDS = 5.0
_LOSS_PACKETS = 5000
_LOSS_SECONDS = 0.5  # between readings, each of which asks all connections
_FEWEST_PACKETS = 200
_WIDTH = "link/width"
"""An urgent frame of this kind says on how many connections the bulk lane continues when its streams end."""
_MOST_ANNOUNCED = 1000
_BULK_BYTES = 16 * 1024  # shorter writes fit into any congestion window
_HEADER_BYTES = 42  # of Ethernet, IPv4 and UDP
CLOSED = "its connection closed"


class Rate:
    """An exponentially weighted average of bytes per second."""

    def __init__(self, now: float) -> None:
        self._bytes, self._at = 0.0, now

    def add(self, nbytes: int, now: float) -> None:
        self._bytes, self._at = self._left(now) + nbytes, now

    def get(self, now: float) -> float:
        return self._left(now) / _RATE_SECONDS

    def _left(self, now: float) -> float:
        return self._bytes * math.exp((self._at - now) / _RATE_SECONDS)


class LossMeter:
    """The share of lost packets among roughly the last `_LOSS_PACKETS` that were sent."""

    def __init__(self) -> None:
        self._totals = (0, 0)
        self._sent = 0.0
        self._lost = 0.0

    def update(self, total_sent: int, total_lost: int) -> float | None:
        sent = total_sent - self._totals[0]
        lost = total_lost - self._totals[1]
        self._totals = (total_sent, total_lost)
        kept = math.exp(-max(sent, 0) / _LOSS_PACKETS)
        self._sent = self._sent * kept + max(sent, 0)
        self._lost = self._lost * kept + max(lost, 0)
        return min(self._lost / self._sent, 1.0) if self._sent >= _FEWEST_PACKETS else None


class OnEnd(Protocol):
    """Called with the reason when a connection has ended."""

    def __call__(self, connection: Connection, why: str) -> None: ...


class _Ended(Exception):
    """The peer has finished its stream."""


class _Lane:
    """A bidirectional stream with its send queue."""

    def __init__(self, of: Connection, streams: Sequence[Any], limits: Limits) -> None:
        self._of, self._strands = of, StripedStream(streams)
        self.outbox = Outbox[list[memoryview]](of.peer, self._write, of.broke)
        self._reader = Reader(self._receive, limits=limits, longest_pause_s=_LONGEST_PAUSE_S, remembers_rate=True)
        self.task = asyncio.get_running_loop().create_task(self._read(), name=f"receive from {of.peer}")

    async def finish(self) -> None:
        """Flush the queue and finish the sending side."""
        await self.outbox.flush()
        await self._strands.finish()

    async def _write(self, parts: list[memoryview]) -> None:
        for piece in pieces(parts):
            await self._write_piece(piece)
            self._of.sent.add(len(piece), self._of.now())

    async def _write_piece(self, piece: memoryview) -> None:
        await self._strands.write(piece)

    async def _after_streams(self) -> None:
        """Called when the peer has finished the present streams."""
        raise _Ended

    async def _read(self) -> None:
        with suppress(_Ended):
            while True:
                self._of.take(await self._reader.frame())

    async def _receive(self, into: memoryview) -> int:
        while not (got := await self._strands.read(len(into))):
            await self._after_streams()
        into[: len(got)] = got
        self._of.count(len(got))
        return len(got)


class _BulkLane(_Lane):
    """A lane that moves to new streams whenever its number of connections changes, even within a frame."""

    def __init__(self, of: Connection, streams: Sequence[Any], limits: Limits) -> None:
        super().__init__(of, streams, limits)
        self.announced = asyncio.Queue[int | None]()
        """The peer's coming widths; None after the last."""
        self._width = 1
        self._fewest_streams = len(streams)

    async def _write_piece(self, piece: memoryview) -> None:
        sides = self._of.sides
        if len(piece) >= _BULK_BYTES:
            sides.wake()
        if (width := sides.width) != self._width and not self._of.is_closing:
            self._width = width
            await self._of.send(Frame(Tag(_WIDTH, width)), URGENT)
            streams = await sides.open_streams(width, max(width, self._fewest_streams))
            await self._strands.write_to(streams, spread=width > 1)
        if (limit := self._of.upload_limit) is None:
            await self._strands.write(piece)
        else:
            await limit.write(self._strands.write, piece)

    async def _receive(self, into: memoryview) -> int:
        if (limit := self._of.upload_limit) is not None:
            await limit.await_credit()
        return await super()._receive(into)

    async def _after_streams(self) -> None:
        if (width := await self.announced.get()) is None:
            raise _Ended
        streams = await self._of.sides.accept_streams(width, max(width, self._fewest_streams))
        self._strands.read_from(streams, spread=width > 1)
        self._reader.pauses = width == 1


class Connection:
    """Sends and receives frames over one QUIC connection, and over further ones on a lossy link.

    Args:
        heard: called with the number of bytes of each read.
        dial_side: as `dial` for `SideConnections`.
        upload_limit: holds back all frames but the urgent ones.
    """

    def __init__(
        self,
        it: Agreed,
        *,
        limits: Limits,
        on_frame: OnFrame,
        on_end: OnEnd,
        heard: Callable[[int], None],
        dial_side: Callable[[str], Awaitable[Any]],
        upload_limit: UploadLimit | None = None,
    ) -> None:
        loop = asyncio.get_running_loop()
        self.peer, self.key, self.status, self.engine, self.now = it.peer, it.key, it.status, it.engine, loop.time
        self.sent, self.received = Rate(self.now()), Rate(self.now())
        self._on_frame, self._on_end, self._heard, self._limits = on_frame, on_end, heard, limits
        self.upload_limit = upload_limit
        self._counted = Traffic()
        self._loss = LossMeter()
        self._last_loss: float | None = None
        self._loss_at = -math.inf
        self.is_closing = self._over = False
        self.heard_at = self.now()
        self.sides = SideConnections(it.engine, dial_side)
        self._urgent = _Lane(self, it.urgent, limits)
        self._bulk = _BulkLane(self, it.bulk, limits)
        self._urgent.task.add_done_callback(lambda _: self._bulk.announced.put_nowait(None))
        self._task = loop.create_task(self._run(), name=f"connection to {it.peer}")

    @property
    def received_packets(self) -> int:
        return self.engine.stats().udp_rx_datagrams

    def new_traffic(self) -> Traffic:
        """Since the last call."""
        counters = [connection.stats() for connection in self.sides.connections()]
        sent = sum(each.udp_tx_bytes + _HEADER_BYTES * each.udp_tx_datagrams for each in counters)
        received = sum(each.udp_rx_bytes + _HEADER_BYTES * each.udp_rx_datagrams for each in counters)
        before = self._counted
        self._counted = Traffic(sent, received)
        return Traffic(max(0, sent - before.sent_bytes), max(0, received - before.received_bytes))

    def loss(self) -> float | None:
        """See `Way.loss`."""
        if self.now() >= self._loss_at + _LOSS_SECONDS:
            self._loss_at = self.now()
            self._last_loss = self._measure_loss()
        return self._last_loss

    def _measure_loss(self) -> float | None:
        paths = self.sides.statistics().values()
        return self._loss.update(sum(each.udp_tx_datagrams for each in paths), sum(each.lost_packets for each in paths))

    async def send(self, frame: Frame, priority: int) -> None:
        head, flat = pack(frame, limits=self._limits)
        parts = [memoryview(head), *(view(part) for part in flat if part.numel())]
        lane = self._urgent if priority >= URGENT else self._bulk
        await lane.outbox.send(parts, step=frame.tag.step, priority=priority)

    async def close(self, grace: float) -> None:
        """Send what is queued, and wait until the peer has taken it, all within `grace`."""
        self.is_closing = True
        with suppress(TimeoutError):
            async with asyncio.timeout(grace):
                with suppress(Exception):  # iroh raises if the peer is gone
                    await asyncio.gather(self._urgent.finish(), self._bulk.finish())
                await asyncio.wait([self._task])
        self.end(CLOSED, BYE)
        await self.ended()

    def end(self, why: str, code: int) -> None:
        """Close immediately, sending `code` to the peer."""
        if self._over:
            return
        self._over = True
        for lane in (self._urgent, self._bulk):
            lane.outbox.end(why)
            lane.task.cancel()
        self.sides.close(code)
        self._on_end(self, why)

    async def ended(self) -> None:
        """Wait for all tasks of the connection to stop, after `end`."""
        await asyncio.wait([self._task, self._urgent.task, self._bulk.task, self.sides.task])
        await asyncio.gather(self._urgent.outbox.ended(), self._bulk.outbox.ended())

    # ---------------------------------------------------------------------------------------------- for its lanes

    def take(self, frame: Frame) -> None:
        if frame.tag.kind == _WIDTH:
            if self._bulk.announced.qsize() >= _MOST_ANNOUNCED:
                raise Malformed("it announces streams that it does not use")
            self._bulk.announced.put_nowait(frame.tag.step)
        elif not self.is_closing and not self._over:
            self._on_frame(self.peer, frame)

    def count(self, nbytes: int) -> None:
        self.heard_at = self.now()
        self.received.add(nbytes, self.heard_at)
        self._heard(nbytes)

    def broke(self, why: str) -> None:
        self.end(f"its connection broke: {why}", BYE)

    async def _run(self) -> None:
        """Close the connection when the peer has finished both streams, or one of them has failed."""
        done, _ = await asyncio.wait([self._urgent.task, self._bulk.task], return_when=asyncio.FIRST_EXCEPTION)
        failed = next((task.exception() for task in done if not task.cancelled() and task.exception()), None)
        if failed is None:
            self.end(CLOSED, BYE)
        elif isinstance(failed, Malformed):
            self.end(f"sent a malformed frame: {failed}", MALFORMED)
        elif isinstance(failed, (MemoryError, RuntimeError)):
            self.end(f"not enough memory for its message: {said(failed)}", MALFORMED)
        else:
            self.end(reason(self.engine, failed), BYE)


def pieces(parts: list[memoryview]) -> Iterator[memoryview]:
    """The bytes of `parts` in pieces of at most `PIECE_BYTES`; small neighbours are joined."""
    joined = bytearray()
    for part in parts:
        if len(part) + len(joined) <= _JOINED_BYTES:
            joined += part
            continue
        if joined:
            yield memoryview(joined)
            joined = bytearray()
        for start in range(0, len(part), PIECE_BYTES):
            yield part[start : start + PIECE_BYTES]
    if joined:
        yield memoryview(joined)
