"""Who computes next on a device, where several things are ready: the most urgent one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from shoal.core.world import World

TURN = "turn"


@dataclass(slots=True)
class Room:
    """How many more micro-batches may be kept until their backward passes."""

    free: int


@dataclass(slots=True)
class _Waiting:
    called: asyncio.Event
    room: Room | None


class PriorityScheduler:
    """One computation at a time. Which of those that wait comes first hangs on what has arrived by then, so the world
    logs it, and a replay waits for the one that came first then: gradients add up in the same order."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._waiting: dict[int, _Waiting] = {}
        self._busy = False
        self._next: int | None = None  # chosen, but in a replay perhaps not there yet

    @asynccontextmanager
    async def turn(self, urgency: int, room: Room | None = None) -> AsyncIterator[None]:
        """My turn; it ends with the block.

        Args:
            urgency: the least goes first. No two may wait with the same.
            room: waits until there is some, and takes it; `leave` gives it back.
        """
        mine = self._waiting[urgency] = _Waiting(asyncio.Event(), room)
        self._go_on()
        try:
            await mine.called.wait()
            yield
        finally:
            if self._waiting.pop(urgency, None) is None:
                self._busy = False
            self._go_on()

    def leave(self, room: Room) -> None:
        """A micro-batch is done."""
        room.free += 1
        self._go_on()

    def _go_on(self) -> None:
        if self._busy:
            return
        ready = [urgency for urgency, each in self._waiting.items() if each.room is None or each.room.free > 0]
        if not ready:
            return
        if self._next is None:
            self._next = self._world.decide(TURN, min(ready))
        if self._next in ready:
            called = self._waiting.pop(self._next)
            if called.room is not None:
                called.room.free -= 1
            called.called.set()
            self._busy, self._next = True, None
