"""A process world in a thread of its own, for a main thread that is not asynchronous.

The thread is a daemon: a program that ends without closing is not kept alive. At exit it says goodbye to the other
peers, or what went wrong if the program ends with an uncaught error, so nobody waits for it in vain.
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
from typing import Any, TypeVar

from torch import Tensor

from shoal.errors import Late, ShoalError
from shoal.runtime.worlds.process import ProcessWorld, Program
from shoal.utils.gpu import Event, Gpu

T = TypeVar("T")

ALIKE = "all processes must call step(), and whatever makes or loads a mean or a state, equally often and in one order"

LAST_WORDS_S = 5.0
"""How long an ending program waits for its last messages and its goodbye to leave."""


class Background:
    """Starts the thread, and returns when all peers are connected.

    Args:
        run: `run_process` without its program.

    Raises:
        ShoalError: what `run_process` raises at its start.
    """

    world: ProcessWorld

    def __init__(self, run: Callable[[Program[None]], None]) -> None:
        self.at_end: list[Callable[[], Coroutine[Any, Any, None]]] = []  # run on the loop before the goodbye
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

    async def _live(self, world: ProcessWorld) -> None:
        self.world, self._loop = world, asyncio.get_running_loop()
        self._end: asyncio.Future[None] = self._loop.create_future()
        self._ready.set_result(None)
        await self._end
        for finish in self.at_end:
            await finish()

    def call(self, coro: Coroutine[Any, Any, T], *, at_once: bool = False) -> T:
        """Run `coro` on the world's loop and wait for its result, which may be used here.

        Args:
            at_once: do not wait first for what the calling thread has asked of a GPU; `coro` knows when it is there.

        Raises:
            ShoalError: why the world has ended, in particular `PeerLost`.
        """
        try:
            if self.world.gpu is None:
                return self._call(coro)
            if not at_once:
                self.until_done()
            result, asked = self._call(_noted(coro, self.world.gpu))
            self.world.gpu.follow(asked)
            return result
        except Late as late:
            raise Late(late.peer, late.step, f"{late.why}; {ALIKE}") from late

    def _call(self, coro: Coroutine[Any, Any, T]) -> T:
        if not self._over.done():
            future = asyncio.run_coroutine_threadsafe(coro, self._loop)
            both: list[Future[Any]] = [future, self._over]
            wait(both, return_when=FIRST_COMPLETED)
            if future.done():
                with contextlib.suppress(CancelledError):
                    return future.result()
        coro.close()
        self._over.result()
        raise ShoalError("this DecentralizedDataParallel is closed: no step can follow")

    def until_done(self) -> None:
        """Wait until a GPU has done what the calling thread has asked of it."""
        if self.world.gpu is not None:
            self.world.gpu.event().synchronize()

    def take(self, tensors: Iterable[Tensor]) -> None:
        """The calling thread will use `tensors`, which were made in the world's: a GPU's memory is to last for that."""
        if self.world.gpu is not None:
            self.world.gpu.take(tensors)

    def soon(self, fn: Callable[[], object]) -> None:
        """Call `fn` on the world's loop. After the world's end nothing happens; the next `call` says why."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(fn)

    def close(self) -> None:
        """Say goodbye to the other peers and end the thread. Returns when all that was spawned has ended.

        Raises:
            ShoalError: why the world had to end before its time.
        """
        self._finish(None)
        self._over.result()
        self._thread.join()

    def leave(self, error: BaseException | None) -> None:
        """The program ends: say goodbye, or what went wrong. Never raises, and does not take long."""
        known = error is None or isinstance(error, ShoalError)
        self._finish(error if known else ShoalError(f"{type(error).__name__}: {error}"))
        wait([self._over], LAST_WORDS_S)
        if self._over.done():
            self._over.exception()

    def _finish(self, error: BaseException | None) -> None:
        _open.discard(self)
        end = partial(self._end.set_result, None) if error is None else partial(self._end.set_exception, error)
        self.soon(lambda: self._end.done() or end())


async def _noted(coro: Coroutine[Any, Any, T], gpu: Gpu) -> tuple[T, Event]:
    """Its result, and the end of what it has asked of the device."""
    return await coro, gpu.event()


_open: weakref.WeakSet[Background] = weakref.WeakSet()


@atexit.register
def _leave_all() -> None:
    error = getattr(sys, "last_value", None)
    for background in list(_open):
        background.leave(error)
