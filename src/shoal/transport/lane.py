"""A thread that runs functions one after another for an event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any


class Job[T]:
    """A function and the future of its result. The thread and `withdraw` race for `claim`; the winner owns the job."""

    __slots__ = ("claim", "done", "fn")

    def __init__(self, fn: Callable[[], T], done: asyncio.Future[T]) -> None:
        self.fn, self.done, self.claim = fn, done, threading.Lock()

    async def result(self) -> T:
        """Wait for the result. If this is cancelled, `withdraw`."""
        try:
            return await asyncio.shield(self.done)
        except asyncio.CancelledError:
            await self.withdraw()
            raise

    async def withdraw(self) -> None:
        """Remove the job from the queue, or wait for it to finish if it has started."""
        if self.done.done():
            return
        if self.claim.acquire(blocking=False):
            self.done.cancel()
        else:
            await asyncio.wait([self.done])
            if not self.done.cancelled():
                self.done.exception()  # mark it as retrieved


class Lane:
    """A daemon thread with a job queue. Python cannot stop a thread, so one that is stuck in native code is left
    behind; as a daemon it does not delay the exit.

    Args:
        prepare: runs first in the thread, to set thread-local state. If it fails, so does every job.
        loop: the running loop by default.
    """

    def __init__(
        self, name: str, prepare: Callable[[], Any] = lambda: None, *, loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        self._loop = loop or asyncio.get_running_loop()
        self._jobs: SimpleQueue[Job[Any] | None] = SimpleQueue()
        self._open: set[Job[Any]] = set()
        self._prepare = prepare
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    @property
    def idle(self) -> bool:
        """Whether no job is running or queued."""
        return not self._open

    def job[T](self, fn: Callable[[], T]) -> Job[T]:
        """Queue `fn` behind all earlier jobs."""
        job = Job(fn, self._loop.create_future())
        self._open.add(job)
        self._jobs.put(job)
        return job

    def submit[T](self, fn: Callable[[], T]) -> asyncio.Future[T]:
        """Like `job`, for callers that need not wait for the function when they are cancelled."""
        return self.job(fn).done

    def finish(self) -> None:
        """Stop the thread after the running function, and cancel all unfinished jobs."""
        for job in list(self._open):  # a computation may submit another job
            job.claim.acquire(blocking=False)
            job.done.cancel()
        self._jobs.put(None)

    def join(self, seconds: float) -> bool:
        """Wait for the thread to exit after `finish`; False on a time-out. Blocks the loop."""
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def _work(self) -> None:
        unfit = None
        try:
            self._prepare()
        except Exception as raised:
            unfit = raised
        while (job := self._jobs.get()) is not None:
            result, error = None, unfit
            if job.claim.acquire(blocking=False) and not job.done.cancelled() and error is None:
                try:
                    result = job.fn()
                except BaseException as raised:
                    error = raised
            with suppress(RuntimeError):  # the loop has closed
                self._loop.call_soon_threadsafe(self._settle, job, result, error)
            del job, result, error  # keep nothing alive while waiting for the next job

    def _settle(self, job: Job[Any], result: Any, error: BaseException | None) -> None:
        self._open.discard(job)
        if job.done.done():
            return
        if error is None:
            job.done.set_result(result)
        elif isinstance(error, StopIteration):  # a future refuses it
            job.done.set_exception(RuntimeError(f"{error!r} raised in a computation"))
        else:
            job.done.set_exception(error)
