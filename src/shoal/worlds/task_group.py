"""The tasks of one worker. The first failure ends the whole group at once, so that none goes unnoticed; otherwise the
group ends with its last task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class TaskGroup:
    """Tasks that end together at the first failure.

    Args:
        forgives: whether a task's failure should reach only the callers that await it.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        forgives: Callable[[asyncio.Task[Any], BaseException], bool] = lambda task, error: False,
    ) -> None:
        self._loop = loop
        self._forgives = forgives
        self.outer: TaskGroup | None = None
        """A group that goes on meanwhile. What its tasks spawn belongs to it, so this group does not wait for that."""
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self.over: asyncio.Future[None] = loop.create_future()
        """Done when all tasks are, or failed with the first failure."""

    def spawn[T](self, coro: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        if self.outer is not None and asyncio.current_task(self._loop) in self.outer._tasks:
            return self.outer.spawn(coro, name)
        task = self._loop.create_task(coro, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def stop(self, error: Exception) -> None:
        """Fail the group with `error`, unless it has ended."""
        if not self.over.done():
            self.over.set_exception(error)

    def names(self) -> list[str]:
        """Names of the tasks that are not done."""
        return [task.get_name() for task in self._tasks]

    async def wind_up(self) -> None:
        """Cancel the remaining tasks and wait for them."""
        if self.over.done() and not self.over.cancelled():
            self.over.exception()  # mark it as retrieved, in case its waiter was just cancelled
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(list(self._tasks))
            await asyncio.sleep(0)  # lets `_ended` see them

    def _ended(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        error = None if task.cancelled() else task.exception()
        if self.over.done():
            return
        if error is not None and not self._forgives(task, error):
            self.over.set_exception(error)
        elif not self._tasks:
            self.over.set_result(None)
