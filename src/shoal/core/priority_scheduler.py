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


@dataclass(slots=True, eq=False)
class _Waiting:
    urgency: int
    called: asyncio.Event
    room: SlotPool | None


class PriorityScheduler:
    """Runs one computation at a time. The order depends on message arrivals, so it is logged through `World.decide`.
    A replay follows the log, so that gradients accumulate in the same order."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._waiting: list[_Waiting] = []
        self._busy = False
        self._next: int | None = None  # chosen, though in a replay it may not be waiting yet

    @asynccontextmanager
    async def turn(self, urgency: int, room: SlotPool | None = None) -> AsyncIterator[None]:
        """Wait for the device, and hold it until the context ends.

        Args:
            urgency: the lowest goes first, and of equal ones the earliest.
            room: also wait for a free slot and take it; `leave` returns it.
        """
        waiter = _Waiting(urgency, asyncio.Event(), room)
        self._waiting.append(waiter)
        self._dispatch()
        try:
            await waiter.called.wait()
            yield
        finally:
            if waiter in self._waiting:
                self._waiting.remove(waiter)
            else:
                self._busy = False
            self._dispatch()

    def leave(self, room: SlotPool) -> None:
        """Return a finished micro-batch's slot."""
        room.free += 1
        self._dispatch()

    def _dispatch(self) -> None:
        if self._busy:
            return
        ready = [waiter for waiter in self._waiting if waiter.room is None or waiter.room.free > 0]
        if not ready:
            return
        if self._next is None:
            self._next = self._world.decide(TURN, min(waiter.urgency for waiter in ready))
        called = next((waiter for waiter in ready if waiter.urgency == self._next), None)
        if called is not None:
            self._waiting.remove(called)
            if called.room is not None:
                called.room.free -= 1
            called.called.set()
            self._busy = True
            self._next = None
