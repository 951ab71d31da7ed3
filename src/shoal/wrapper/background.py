"""Runs a `ProcessWorld` in a background thread, for a synchronous main thread.

The thread is a daemon, so it does not keep the program alive. At exit it notifies the other peers, including of any
uncaught error, so that they do not wait for this process.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import FIRST_COMPLETED, CancelledError, Future, wait
from functools import partial
from typing import Any

from torch import Tensor

from shoal.devices.gpu import Event, Gpu
from shoal.errors import Late, ShoalError
from shoal.worlds.process import ProcessWorld, Program

CALL_ORDER_HINT = (
    "all processes must call step(), and the methods that average, save or load state, equally often and in order "
    "(to skip an update in one process, call zero_grad() and then step())"
)

EXIT_FLUSH_S = 5.0
"""Time that an exiting program waits for its last messages to be sent."""


class Background:
    """Starts the thread, and returns when all peers are connected.

    Args:
        run: `run_process` without its program.

    Raises:
        ShoalError: `run_process` failed to start.
    """

    world: ProcessWorld

    def __init__(self, run: Callable[[Program[None]], None]) -> None:
        self.at_end: list[Callable[[], Coroutine[Any, Any, None]]] = []  # run on the loop before disconnecting
        self._ready: Future[None] = Future()
        self._over: Future[None] = Future()

        def live() -> None:
            try:
                run(self._live)
            except BaseException as error:
                self._over.set_exception(error)
            else:
                self._over.set_result(None)

        self._thread = threading.Thread(target=live, name="shoal", daemon=True)
        self._thread.start()
        wait([self._ready, self._over], return_when=FIRST_COMPLETED)
        if self._over.done():
            self._over.result()
        _open.add(self)
        atexit.unregister(_leave_all)
        atexit.register(_leave_all)  # not on import: multiprocessing clears the exit handlers of the children it forks

    async def _live(self, world: ProcessWorld) -> None:
        self.world, self._loop = world, asyncio.get_running_loop()
        self._end: asyncio.Future[None] = self._loop.create_future()
        self._ready.set_result(None)
        await self._end
        for finish in self.at_end:
            await finish()

    def call[T](self, coro: Coroutine[Any, Any, T], *, at_once: bool = False) -> T:
        """Run `coro` on the world's loop and return its result, ready for use on the caller's CUDA stream.

        Args:
            at_once: do not wait for the caller's queued GPU work first; `coro` synchronises by itself.

        Raises:
            ShoalError: the error that ended the world, in particular `PeerLost`.
        """
        try:
            if self.world.gpu is None:
                return self._call(coro)
            if not at_once:
                self.until_done()
            result, asked = self._call(_with_event(coro, self.world.gpu))
            self.world.gpu.follow(asked)
            return result
        except Late as late:
            raise Late(late.peer, late.step, f"{late.why}; {CALL_ORDER_HINT}") from late

    def _call[T](self, coro: Coroutine[Any, Any, T]) -> T:
        try:
            future = asyncio.run_coroutine_threadsafe(coro, self._loop)
        except RuntimeError:  # the loop has closed, and the thread is about to say why
            pass
        else:
            both: list[Future[Any]] = [future, self._over]
            wait(both, return_when=FIRST_COMPLETED)
            if future.done():
                with contextlib.suppress(CancelledError):
                    return future.result()
        coro.close()
        self._over.result()
        raise ShoalError("this DecentralizedDataParallel is closed: no step can follow")

    def until_done(self) -> None:
        """Wait for the calling thread's queued GPU work."""
        if self.world.gpu is not None:
            self.world.gpu.event().synchronize()

    def take(self, tensors: Iterable[Tensor]) -> None:
        """Keep the GPU memory of `tensors`, allocated on the world's stream, valid for the caller's stream."""
        if self.world.gpu is not None:
            self.world.gpu.take(tensors)

    def soon(self, fn: Callable[[], object]) -> None:
        """Schedule `fn` on the world's loop. If the world has ended, do nothing; the next `call` raises."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(fn)

    def close(self) -> None:
        """Disconnect from the other peers, and wait for the thread and all its tasks to end.

        Raises:
            ShoalError: the error that ended the world early.
        """
        self._finish(None)
        self._over.result()
        self._thread.join()

    def leave(self, error: BaseException | None) -> None:
        """Disconnect at exit, reporting `error` to the peers. Never raises, and waits only briefly."""
        known = error is None or isinstance(error, ShoalError)
        self._finish(error if known else ShoalError(f"{type(error).__name__}: {error}"))
        wait([self._over], EXIT_FLUSH_S)
        if self._over.done():
            self._over.exception()

    def _finish(self, error: BaseException | None) -> None:
        _open.discard(self)
        end = partial(self._end.set_result, None) if error is None else partial(self._end.set_exception, error)
        self.soon(lambda: self._end.done() or end())


async def _with_event[T](coro: Coroutine[Any, Any, T], gpu: Gpu) -> tuple[T, Event]:
    """The result of `coro`, and an event recorded after the GPU work it queued."""
    return await coro, gpu.event()


_open: weakref.WeakSet[Background] = weakref.WeakSet()


def _leave_all() -> None:
    error = getattr(sys, "last_value", None)
    for background in list(_open):
        background.leave(error)
