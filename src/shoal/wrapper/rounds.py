"""Runs one optimizer's synchronisation algorithm on the world's loop, while the user's thread runs the optimizer.

Each bucket's update runs up to its local step and is *parked* there. Once all are parked, the user's thread applies
their results and the optimizer steps all parameters at once. The updates are then *released* and run to completion.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Literal

from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Task, Work, World
from shoal.devices.gpu import Event
from shoal.mixing import Mixing
from shoal.mixing._protocol import LocalStep

Parked = tuple[Block, Tensor | None]
"""A bucket, and the parameter values that its local step starts from; None keeps the current ones."""

Until = Literal["begun", "news", "parked", "finished"]


class Rounds:
    """May be constructed in any thread; the coroutines, `start` and `release` must run on the loop.

    A failed update ends the world and cancels all waiters. A `fence` argument is a GPU event, recorded by the user's
    thread, that must complete before the work begins.

    Args:
        make: builds the algorithm around `local_step`.
    """

    def __init__(self, world: World, make: Callable[[LocalStep], Mixing]) -> None:
        self.t = 0  # the step that begins next, counted by the user's thread
        self.mixing = make(self.local_step)
        self._world, self._make = world, make
        self._begun: Task[int] | None = None
        self._tasks: dict[Block, Task[None]] = {}
        self._parked: list[Parked] = []
        self._returned = 0  # parked buckets that `run` has returned
        self._news, self._released = asyncio.Event(), asyncio.Event()
        self._rest: Task[None] | None = None  # the previous step's work after its local step

    def renew(self) -> None:
        """After `stop`, replace the algorithm with a new instance."""
        self.mixing = self._make(self.local_step)

    async def local_step(self, block: Block, base: Tensor | None, scale: float) -> None:
        """Park `block` until the user's optimizer has stepped from `base`."""
        self._parked.append((block, base))
        self._news.set()
        await self._released.wait()

    def start(self, block: Block, fence: Event | None) -> None:
        """Start the update of `block`, which the user's thread has finished writing."""
        self._tasks[block] = self._world.spawn(self._update(block, self._begin(fence), fence), "update")

    async def _update(self, block: Block, begun: Task[int], fence: Event | None) -> None:
        t = await begun
        await self._until(fence)
        await self.mixing.update(block, t)

    def _begin(self, fence: Event | None) -> Task[int]:
        """Begin step `t` of the algorithm, once, after the previous step has ended."""

        async def begin(t: int, last: Task[None] | None) -> int:
            await self._until(fence)
            if last is not None:
                await last
            begun = await self.mixing.begin(t)
            assert begun is not None  # algorithms that accept an external local step never skip steps
            return begun

        if self._begun is None:
            self._begun = self._world.spawn(begin(self.t, self._rest), "begin")
        return self._begun

    async def run(self, blocks: Sequence[Block], fence: Event | None, until: Until) -> Sequence[Parked]:
        """Start `blocks`, wait, and return the buckets that were parked since the last call.

        Args:
            until: "begun": the step has begun; "news": one more bucket is parked; "parked": all started buckets are;
                "finished": the updates have been released and have ended.
        """
        for block in blocks:
            self.start(block, fence)
        if until == "begun":
            await self._begin(fence)
        elif until == "finished":
            self.release(fence)
            await self.finished()
        else:
            await self._until_parked(self._returned + 1 if until == "news" else len(self._tasks))
        news, self._returned = self._parked[self._returned :], len(self._parked)
        return news

    def release(self, fence: Event | None) -> None:
        """After the optimizer's step, let every bucket's update run to its end. See `finished`."""

        async def finish(begun: Task[int], tasks: Sequence[Task[None]], released: asyncio.Event) -> None:
            await self._until(fence)
            released.set()
            for task in tasks:
                await task
            t = await begun
            await self.mixing.end(t)
            self._world.event("step", step=t)

        if self._begun is not None:
            self._rest = self._world.spawn(finish(self._begun, [*self._tasks.values()], self._released), "update")
            self._forget()

    async def finished(self) -> None:
        """Wait for the last step to end, except for messages that stay in flight until the next one."""
        if self._rest is not None:
            await self._rest

    async def abandon(self) -> None:
        """Cancel all updates once they are parked, because their gradients are stale."""
        if self._tasks:
            await self._until_parked(len(self._tasks))
            for task in self._tasks.values():
                task.cancel()
            await asyncio.wait([task for task in self._tasks.values() if isinstance(task, asyncio.Future)])
        self._tasks, self._parked, self._returned = {}, [], 0

    async def stop(self) -> None:
        """Discard the exchange for a step that will not be taken."""
        await self.finished()
        await self.abandon()
        self._forget()

    def _forget(self) -> None:
        self._begun, self._released = None, asyncio.Event()
        self._tasks, self._parked, self._returned = {}, [], 0

    async def _until_parked(self, count: int) -> None:
        while len(self._parked) < count:
            self._news.clear()
            await self._news.wait()

    async def _until(self, fence: Event | None) -> None:
        if fence is not None and not fence.query():
            await self._world.run(fence.synchronize, Work("fence", lane="update"))
