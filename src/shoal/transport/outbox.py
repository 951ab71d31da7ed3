"""The send queue of one connection: highest priority first, one frame in flight at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count

from shoal.core.world import Peer
from shoal.errors import PeerLost


class _Entry[P]:
    """A queued frame. `done` resolves to None once it is sent, or to the reason for the failure."""

    __slots__ = ("done", "parts", "started", "withdrawn")

    def __init__(self, parts: P, started: bool) -> None:
        self.parts, self.started, self.withdrawn = parts, started, False
        self.done: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()


class Outbox[P]:
    """A priority queue with a single writer.

    Args:
        write: sends the parts of one frame; an exception ends the connection.
        on_broken: called with the reason when `write` failed.
    """

    def __init__(self, peer: Peer, write: Callable[[P], Awaitable[None]], on_broken: Callable[[str], None]) -> None:
        self._peer, self._write, self._on_broken = peer, write, on_broken
        self._waiting = asyncio.PriorityQueue[tuple[bool, int, int, _Entry[P]]]()
        self._order = count()
        self._idle = asyncio.Event()
        self._idle.set()
        self._current: _Entry[P] | None = None
        self._ended: str | None = None
        self._task = asyncio.get_running_loop().create_task(self._run(), name=f"send to {peer}")

    @property
    def idle(self) -> bool:
        """Whether the connection is up, with nothing queued or in flight."""
        return self._ended is None and self._idle.is_set()

    async def send(self, parts: P, *, step: int, priority: int = 0, begun: bool = False) -> None:
        """Returns when the parts are on the wire. See `Transport.send` for what a cancellation does.

        Args:
            step: reported in errors.
            begun: the frame is partly sent, so the rest goes before everything else and is never withdrawn.

        Raises:
            PeerLost: the connection ended before.
        """
        if self._ended is not None:
            raise PeerLost(self._peer, step, self._ended)
        entry = _Entry(parts, begun)
        self._waiting.put_nowait((not begun, -priority, next(self._order), entry))
        self._idle.clear()
        try:
            why = await asyncio.shield(entry.done)
        except asyncio.CancelledError:
            if entry.started:
                await asyncio.wait([entry.done])  # its tensors are borrowed until it is sent
            entry.withdrawn = True
            raise
        if why is not None:
            raise PeerLost(self._peer, step, why)

    async def flush(self) -> None:
        """Wait until the queue is empty or the connection has ended."""
        await self._idle.wait()

    def end(self, why: str) -> None:
        """Fail all queued and future sends with `PeerLost`."""
        if self._ended is not None:
            return
        self._ended = why
        self._task.cancel()
        entries = [] if self._current is None else [self._current]
        while not self._waiting.empty():
            entries.append(self._waiting.get_nowait()[-1])
        for entry in entries:
            if not entry.done.done():
                entry.done.set_result(why)
        self._idle.set()

    async def ended(self) -> None:
        """Returns when the writer has stopped, after `end`."""
        await asyncio.wait([self._task])

    async def _run(self) -> None:
        while True:
            *_, entry = await self._waiting.get()
            if not entry.withdrawn:
                entry.started, self._current = True, entry
                try:
                    await self._write(entry.parts)
                except Exception as error:
                    self._on_broken(str(error) or type(error).__name__)
                    return
                self._current = None
                if not entry.done.done():
                    entry.done.set_result(None)
            if self._waiting.empty():
                self._idle.set()
