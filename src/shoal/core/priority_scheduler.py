"""A priority scheduler for the computations that are ready on one device."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from shoal.core.world import World

TURN = "turn"


@dataclass(slots=True)
class SlotPool:
    """The number of further micro-batches whose activations fit until their backward passes."""

    free: int


@dataclass(slots=True)
class _Waiting:
    called: asyncio.Event
    room: SlotPool | None


class PriorityScheduler:
    """Runs one computation at a time. The order depends on message arrivals, so it is logged through `World.decide`.
    A replay follows the log, so that gradients accumulate in the same order."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._waiting: dict[int, _Waiting] = {}
        self._busy = False
        self._next: int | None = None  # chosen, though in a replay it may not be waiting yet

    @asynccontextmanager
    async def turn(self, urgency: int, room: SlotPool | None = None) -> AsyncIterator[None]:
        """Wait for the device, and hold it until the context ends.

        Args:
            urgency: the lowest goes first; must be unique among waiting callers.
            room: also wait for a free slot and take it; `leave` returns it.
        """
        mine = self._waiting[urgency] = _Waiting(asyncio.Event(), room)
        self._dispatch()
        try:
            await mine.called.wait()
            yield
        finally:
            if self._waiting.pop(urgency, None) is None:
                self._busy = False
            self._dispatch()

    def leave(self, room: SlotPool) -> None:
        """Return a finished micro-batch's slot."""
        room.free += 1
        self._dispatch()

    def _dispatch(self) -> None:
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
