"""One connection to one peer: frames on two streams of the engine, so that what is urgent never waits for a tensor."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Protocol

from shoal.transport import URGENT, Frame, Limits, Malformed, OnFrame
from shoal.transport.frame import pack, view
from shoal.transport.outbox import Outbox
from shoal.transport.peering.engine import BYE, MALFORMED, hang_up, reason, said
from shoal.transport.peering.handshake import Agreed
from shoal.transport.peering.striping import Strands
from shoal.transport.reader import Reader

PIECE_BYTES = 1 << 20
"""Written at once; on its end another frame's turn may come."""
_JOINED_BYTES = 64 * 1024  # smaller parts become one: each hand-over costs a tenth of a millisecond
_RATE_SECONDS = 5.0
CLOSED = "its connection closed"


class Rate:
    """Bytes per second, lately: what is older weighs less."""

    def __init__(self, now: float) -> None:
        self._bytes, self._at = 0.0, now

    def add(self, nbytes: int, now: float) -> None:
        self._bytes, self._at = self._left(now) + nbytes, now

    def get(self, now: float) -> float:
        return self._left(now) / _RATE_SECONDS

    def _left(self, now: float) -> float:
        return self._bytes * math.exp((self._at - now) / _RATE_SECONDS)


class OnEnd(Protocol):
    """Told that a connection has ended, with the reason."""

    def __call__(self, connection: Connection, why: str) -> None: ...


class _Ended(Exception):
    """The other side has said all that it had to say."""


class _Lane:
    """One stream in each direction, with what waits for it."""

    def __init__(self, of: Connection, streams: Sequence[Any], limits: Limits) -> None:
        self._of, self._strands = of, Strands(streams)
        self.outbox = Outbox[list[memoryview]](of.peer, self._write, of.broke)
        self._reader = Reader(self._receive, limits=limits)
        self.task = asyncio.get_running_loop().create_task(self._read(), name=f"receive from {of.peer}")

    async def finish(self) -> None:
        """Send what waits, then end my direction."""
        await self.outbox.flush()
        await self._strands.finish()

    async def _write(self, parts: list[memoryview]) -> None:
        for piece in pieces(parts):
            await self._strands.write(piece)
            self._of.sent.add(len(piece), self._of.now())

    async def _read(self) -> None:
        with suppress(_Ended):
            while True:
                self._of.take(await self._reader.frame())

    async def _receive(self, into: memoryview) -> int:
        got = await self._strands.read(len(into))
        if not got:
            raise _Ended
        into[: len(got)] = got
        self._of.count(len(got))
        return len(got)


class Connection:
    """Args:
    heard: told how many bytes have arrived.
    """

    def __init__(
        self, it: Agreed, *, limits: Limits, on_frame: OnFrame, on_end: OnEnd, heard: Callable[[int], None]
    ) -> None:
        loop = asyncio.get_running_loop()
        self.peer, self.key, self.standing, self.engine, self.now = it.peer, it.key, it.standing, it.engine, loop.time
        self.sent, self.received = Rate(self.now()), Rate(self.now())
        self._on_frame, self._on_end, self._heard, self._limits = on_frame, on_end, heard, limits
        self._closing = self._over = False
        self.heard_at = self.now()
        self._urgent, self._bulk = (_Lane(self, streams, limits) for streams in (it.urgent, it.bulk))
        self._task = loop.create_task(self._run(), name=f"connection to {it.peer}")

    async def send(self, frame: Frame, priority: int) -> None:
        head, flat = pack(frame, limits=self._limits)
        parts = [memoryview(head), *(view(part) for part in flat if part.numel())]
        lane = self._urgent if priority >= URGENT else self._bulk
        await lane.outbox.send(parts, step=frame.tag.step, priority=priority)

    async def close(self, grace: float) -> None:
        """Send what is queued, and wait until the peer has taken it, all within `grace`."""
        self._closing = True
        with suppress(TimeoutError):
            async with asyncio.timeout(grace):
                with suppress(Exception):  # the engine's, if the peer is gone
                    await asyncio.gather(self._urgent.finish(), self._bulk.finish())
                await asyncio.wait([self._task])
        self.end(CLOSED, BYE)
        await self.ended()

    def end(self, why: str, code: int) -> None:
        """End it at once. The other side is told `code`."""
        if self._over:
            return
        self._over = True
        for lane in (self._urgent, self._bulk):
            lane.outbox.end(why)
            lane.task.cancel()
        hang_up(self.engine, code)
        self._on_end(self, why)

    async def ended(self) -> None:
        """Returns when nothing of it runs any more, after `end`."""
        await asyncio.wait([self._task, self._urgent.task, self._bulk.task])
        await asyncio.gather(self._urgent.outbox.ended(), self._bulk.outbox.ended())

    # ---------------------------------------------------------------------------------------------- for its lanes

    def take(self, frame: Frame) -> None:
        if not self._closing and not self._over:
            self._on_frame(self.peer, frame)

    def count(self, nbytes: int) -> None:
        self.heard_at = self.now()
        self.received.add(nbytes, self.heard_at)
        self._heard(nbytes)

    def broke(self, why: str) -> None:
        self.end(f"its connection broke: {why}", BYE)

    async def _run(self) -> None:
        """End the connection when both directions of the peer have ended, or one of them failed."""
        done, _ = await asyncio.wait([self._urgent.task, self._bulk.task], return_when=asyncio.FIRST_EXCEPTION)
        failed = next((task.exception() for task in done if not task.cancelled() and task.exception()), None)
        if failed is None:
            self.end(CLOSED, BYE)
        elif isinstance(failed, Malformed):
            self.end(f"sent what is no frame: {failed}", MALFORMED)
        elif isinstance(failed, (MemoryError, RuntimeError)):
            self.end(f"there is no room for what it sent: {said(failed)}", MALFORMED)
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
