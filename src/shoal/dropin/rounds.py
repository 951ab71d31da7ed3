"""The steps of one optimizer's mixing, on the world's loop, while the optimizer itself is in the user's hands.

Every block's update runs as far as its local step and is *parked* there. When all are parked, the user's thread takes
over what they were mixed to, and the user's optimizer steps all parameters at once; then they are *released*, and the
mixing does what follows its local step.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Literal

from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Task, Work, World
from shoal.mixing import Mixing
from shoal.mixing._protocol import LocalStep
from shoal.utils.gpu import Event

Parked = tuple[Block, Tensor | None]
"""A block, and what its parameters are to be before the local step; None: as they are."""

Until = Literal["begun", "news", "parked", "finished"]


class Rounds:
    """Made by any thread; what is asynchronous, `start` and `release` are called on the loop. If an update fails, the
    world ends, and whoever waits is cancelled.

    Each `fence` is what the device is to come to first: on a GPU the user's thread has only asked for it.

    Args:
        make: builds the mixing, whose local step is `local_step`.
    """

    def __init__(self, world: World, make: Callable[[LocalStep], Mixing]) -> None:
        self.t = 0  # the step that begins next, counted by the user's thread
        self.mixing = make(self.local_step)
        self._world, self._make = world, make
        self._begun: Task[int] | None = None
        self._tasks: dict[Block, Task[None]] = {}
        self._parked: list[Parked] = []
        self._told = 0  # of those who are parked
        self._news, self._released = asyncio.Event(), asyncio.Event()
        self._rest: Task[None] | None = None  # of the step before, after its local step

    def renew(self) -> None:
        """After `stop`: go on with a mixing that knows nothing of what was."""
        self.mixing = self._make(self.local_step)

    async def local_step(self, block: Block, base: Tensor | None, scale: float) -> None:
        """Returns when the user's optimizer has stepped, from `base`."""
        self._parked.append((block, base))
        self._news.set()
        await self._released.wait()

    def start(self, block: Block, fence: Event | None) -> None:
        """`block` is as the user's thread left it: let its update begin."""
        self._tasks[block] = self._world.spawn(self._update(block, self._begin(fence), fence), "update")

    async def _update(self, block: Block, begun: Task[int], fence: Event | None) -> None:
        t = await begun
        await self._until(fence)
        await self.mixing.update(block, t)

    def _begin(self, fence: Event | None) -> Task[int]:
        """The mixing begins step `t`, once, when the last one has ended."""

        async def begin(t: int, last: Task[None] | None) -> int:
            await self._until(fence)
            if last is not None:
                await last
            begun = await self.mixing.begin(t)
            assert begun is not None  # who lends the local step never rests
            return begun

        if self._begun is None:
            self._begun = self._world.spawn(begin(self.t, self._rest), "begin")
        return self._begun

    async def run(self, blocks: Sequence[Block], fence: Event | None, until: Until) -> Sequence[Parked]:
        """Start `blocks`. Returns when the step has begun; when another block is parked, or all that were started are;
        or when all is done, with no local step to wait for.

        Returns:
            those that are parked and were not returned before.
        """
        for block in blocks:
            self.start(block, fence)
        if until == "begun":
            await self._begin(fence)
        elif until == "finished":
            self.release(fence)
            await self.finished()
        else:
            await self._until_parked(self._told + 1 if until == "news" else len(self._tasks))
        news, self._told = self._parked[self._told :], len(self._parked)
        return news

    def release(self, fence: Event | None) -> None:
        """The optimizer has stepped: let every block's update go on to its end. See `finished`."""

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
        """Returns when nothing of the last step is to be done any more but what travels until the next one."""
        if self._rest is not None:
            await self._rest

    async def abandon(self) -> None:
        """Take all updates back, once they are parked: their gradients are not the last ones of this step."""
        if self._tasks:
            await self._until_parked(len(self._tasks))
            for task in self._tasks.values():
                task.cancel()
            await asyncio.wait([task for task in self._tasks.values() if isinstance(task, asyncio.Future)])
        self._tasks, self._parked, self._told = {}, [], 0

    async def stop(self) -> None:
        """Take back what was exchanged for a step that is not to come."""
        await self.finished()
        await self.abandon()
        self._forget()

    def _forget(self) -> None:
        self._begun, self._released = None, asyncio.Event()
        self._tasks, self._parked, self._told = {}, [], 0

    async def _until_parked(self, count: int) -> None:
        while len(self._parked) < count:
            self._news.clear()
            await self._news.wait()

    async def _until(self, fence: Event | None) -> None:
        if fence is not None and not fence.query():
            await self._world.run(fence.synchronize, Work("fence", lane="update"))
