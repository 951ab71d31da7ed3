"""State transfers that go on while a member trains, and a world whose deadlines allow for them."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Literal

from torch import Tensor

from shoal.core.world import Key, Message, Payload, Peer, Tag, Task, World
from shoal.core.world_view import WorldView
from shoal.errors import Late


class PendingTransfers:
    """The transfers that other members have not finished yet.

    A member that is still receiving its state answers nothing else, so any wait may depend on it, directly or through
    a third member. The default deadlines of `world` therefore run out only after these transfers, which have deadlines
    of their own. Messages to that member are held back meanwhile, since they would only take its bandwidth and memory.
    """

    def __init__(self, world: World) -> None:
        self._tasks: dict[Peer, Task[None]] = {}
        self._queues: defaultdict[Peer, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.world: World = _PatientWorld(world, self)

    def __bool__(self) -> bool:
        return any(not task.done() for task in self._tasks.values())

    def add(self, receivers: Mapping[Peer, Task[None]]) -> None:
        """Register a task for each receiver, which ends when it has its state."""
        self._tasks |= receivers

    async def wait(self) -> None:
        for receiver in sorted(self._tasks):
            await self.wait_for(receiver)

    async def wait_for(self, receiver: Peer) -> None:
        """Callers continue in the order in which they came. Cancelling one does not cancel the transfer."""
        if receiver in self._tasks:
            async with self._queues[receiver]:
                if not (task := self._tasks[receiver]).done():
                    await asyncio.shield(task)


class _PatientWorld(WorldView):
    def __init__(self, world: World, pending: PendingTransfers) -> None:
        super().__init__(world)
        self._pending = pending

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        await self._pending.wait_for(to)
        await self._world.send(to, tag, body, priority=priority)

    async def recv(self, tag: Tag, *, source: Peer, within: float | None = None) -> Message:
        return await self._outlast(partial(self._world.recv, tag, source=source, within=within), within)

    async def recv_any(
        self, kind: str, *, match: Callable[[Message], bool] | None = None, within: float | None = None
    ) -> Message:
        return await self._outlast(partial(self._world.recv_any, kind, match=match, within=within), within)

    async def collective(
        self,
        op: Literal["sum"],
        x: Tensor,
        peers: Sequence[Peer],
        tag: Tag,
        *,
        nbytes: int | None = None,
        order: Sequence[Key] = (),
    ) -> None:
        await self._pending.wait()  # it cannot be repeated
        await self._world.collective(op, x, peers, tag, nbytes=nbytes, order=order)

    async def _outlast(self, receive: Callable[[], Awaitable[Message]], within: float | None) -> Message:
        while True:
            was_pending = bool(self._pending)
            try:
                return await receive()
            except Late:
                if within is not None or not (was_pending or self._pending):
                    raise
