"""The compute threads of one peer: one per lane, created on first use.

Grad mode, the number of intra-op threads, the current device and the current stream are thread-local in torch, so
every lane sets its own. On a GPU each lane has its own stream, which waits for the work that the event loop queued
earlier. Computations finish, and marks are reached, when the GPU gets there, not when the host does.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Hashable
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from functools import partial
from time import monotonic
from typing import Any

import torch

from shoal.core.world import Work
from shoal.devices.gpu import Event, Gpu, trim_cache
from shoal.transport.lane import Lane
from shoal.worlds.pacing import LEAST_S, Pacer
from shoal.worlds.seeds import seeded

INLINE_BYTES = 256 * 1024
"""A computation without FLOPs that touches fewer bytes runs on the event loop if its lane is idle: the hand-over to a
thread would cost more than the work. One that states no cost at all may take any time, and gets a thread."""

MARKS = "marks"

OnSpan = Callable[[str, str, float, float], None]


class Stopped(RuntimeError):
    """Raised at a mark to abort a computation after the world has closed."""


class Reached:
    """The keys that a computation has marked, in order, each released when it is due. None in `queue` is the end."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.queue: asyncio.Queue[tuple[Hashable] | None] = asyncio.Queue()
        self._loop = loop
        self._held: deque[Hashable] = deque()

    def put(self, key: Hashable, due: float) -> None:
        if not self._held and due <= monotonic():
            self.queue.put_nowait((key,))
            return
        self._held.append(key)
        self._loop.call_later(max(0.0, due - monotonic()), self._release)  # any timer releases the oldest key

    def close(self) -> None:
        while self._held:
            self._release()
        self.queue.put_nowait(None)

    def _release(self) -> None:
        if self._held:
            self.queue.put_nowait((self._held.popleft(),))


class Lanes:
    """Runs computations on one thread per lane.

    Args:
        device: where to compute.
        gpu: the device if it is a GPU.
        seed: the job's seed; together with `Work.seed` it seeds a computation.
        threads: intra-op threads of each lane.
        on_span: called on the loop with lane, label, start and stop (`time.monotonic`) of each computation.
        pacer: stretches computations; None runs them at full speed.
    """

    def __init__(
        self,
        device: torch.device,
        gpu: Gpu | None = None,
        *,
        seed: int,
        threads: int,
        on_span: OnSpan,
        pacer: Pacer | None = None,
    ) -> None:
        self._device = device
        self._gpu = gpu
        self._seed = seed
        self._threads = threads
        self._on_span = on_span
        self._pacer = pacer
        self._lanes: dict[str, Lane] = {}
        if gpu is not None:
            self._lanes[MARKS] = Lane("marks", gpu.select)  # it only waits
        # the default generators belong to the process: one seeded computation at a time
        self._rng_lock = threading.Lock()
        self.running: dict[str, str] = {}
        """Lane → the label of its computation in progress."""
        self._stopped = False
        self._trailing: Event | None = None
        """The end of the last computation that `Work.trails`."""
        self._loop = asyncio.get_running_loop()

    async def run[T](self, fn: Callable[[], T], work: Work) -> T:
        """Run `fn` on its lane. Cancelling waits for the end of a computation that has begun."""
        if self._fits_the_loop(work):
            result, start, stop = self._compute(fn, work)
        else:
            job = self.lane(work.lane).job(partial(self._compute, fn, work, self._queued_work()))
            result, start, stop = await job.result()
        self._on_span(work.lane, work.label, start, stop)
        return result

    async def reach(self, fn: Callable[[Callable[[Hashable], None]], Any], work: Work) -> AsyncIterator[Hashable]:
        """Run ``fn(mark)`` on its lane and yield what it marks, when it marks it."""
        marks = Reached(self._loop)
        job = self.lane(work.lane).job(partial(self._compute_marking, fn, work, self._queued_work(), marks))
        job.done.add_done_callback(lambda _: self._when_reached(None, marks.close))
        try:
            while (marked := await marks.queue.get()) is not None:
                yield marked[0]
            _, start, stop = job.done.result()
            self._on_span(work.lane, work.label, start, stop)
        finally:
            await job.withdraw()

    def beside[T](self, fn: Callable[[], T], work: Work) -> Callable[[], T]:
        """As `World.beside`. On a GPU, `fn` runs after the work that the calling thread has queued."""
        done = Future[T]()
        queued = None if self._gpu is None else self._gpu.event()

        def compute() -> None:
            try:
                result, start, stop = self._compute(fn, work, queued)
            except BaseException as error:
                done.set_exception(error)
                return
            done.set_result(result)
            with suppress(RuntimeError):  # the loop has closed
                self._loop.call_soon_threadsafe(self._on_span, work.lane, work.label, start, stop)

        self.lane(work.lane).job(compute)
        return partial(self._awaited, done, work.label)

    def waiter(self, task: asyncio.Task[Any]) -> Callable[[], None]:
        """As `World.waiter`. If the task fails or is cancelled, so is the computation that waits for it."""
        done = Future[None]()

        def ended(task: asyncio.Task[Any]) -> None:
            if task.cancelled():
                done.set_exception(Stopped("the awaited task was cancelled"))
            elif error := task.exception():
                done.set_exception(error)
            else:
                done.set_result(None)

        task.add_done_callback(ended)
        return partial(self._awaited, done, "update")

    def _awaited[T](self, done: Future[T], label: str) -> T:
        """Block until `done` has its result, and record the wait as a stall."""
        if done.done():
            return done.result()
        start = monotonic()
        try:
            return self._result(done)
        finally:
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._on_span, "stall", label, start, monotonic())

    def _result[T](self, done: Future[T]) -> T:
        """Poll for the result, since the job may never run once the world has closed."""
        while True:
            try:
                return done.result(timeout=1.0)
            except TimeoutError:
                if done.done():
                    raise
                if self._stopped:
                    raise Stopped("the world has ended") from None

    @property
    def busy(self) -> bool:
        """Whether any computation is running or queued."""
        return any(not lane.idle for name, lane in self._lanes.items() if name != MARKS)

    async def settled(self) -> None:
        """Wait for the GPU work that the event loop itself has queued."""
        queued = self._queued_work()
        if queued is not None:
            await self._lanes[MARKS].submit(queued.synchronize)

    def after_queued(self, fn: Callable[[], None]) -> Callable[[], None]:
        """`fn` for another thread, whose GPU work then follows what the event loop has queued so far."""
        queued = self._queued_work()

        def follow() -> None:
            if self._gpu is not None and queued is not None:
                self._gpu.follow(queued)
            fn()

        return follow

    def lane(self, name: str) -> Lane:
        """The thread of this name."""
        if name not in self._lanes:
            self._lanes[name] = Lane(f"{name} lane", self.prepare, loop=self._loop)
        return self._lanes[name]

    def prepare(self) -> None:
        """Initialise the calling thread's torch settings."""
        torch.set_num_threads(self._threads)
        torch.set_grad_enabled(True)
        if self._gpu is not None:
            self._gpu.enter()

    def until_done(self) -> None:
        """Block until the GPU has finished the work that the calling thread has queued."""
        if self._gpu is not None:
            self._gpu.event().synchronize()

    def close(self, seconds: float) -> None:
        """End all threads: computations end at their next mark, and are waited for `seconds` at most. Blocks."""
        self._stopped = True
        if self._pacer is not None:
            self._pacer.stop()
        for lane in self._lanes.values():
            lane.finish()
        until = monotonic() + seconds
        for lane in self._lanes.values():
            lane.join(max(0.0, until - monotonic()))

    def _fits_the_loop(self, work: Work) -> bool:
        if work.slow or work.flops or work.seed or not 0 < work.touched_bytes < INLINE_BYTES:
            return False
        if self._device.type != "cpu" or (self._pacer is not None and self._pacer.seconds(work) >= LEAST_S):
            return False
        return work.lane not in self._lanes or self._lanes[work.lane].idle

    def _queued_work(self) -> Event | None:
        """An event after the GPU work that the loop has queued; None if that work is done."""
        if self._gpu is None:
            return None
        event = self._gpu.event()
        return None if event.query() else event

    def _compute[T](self, fn: Callable[[], T], work: Work, queued: Event | None = None) -> tuple[T, float, float]:
        start = monotonic()
        if self._gpu is not None and queued is not None:
            self._gpu.follow(queued)
        if self._gpu is not None and (trailing := self._trailing) is not None and work.lane == "update":
            self._gpu.follow(trailing)  # a failure may have ended the step
        self.running[work.lane] = work.label
        try:
            with (
                self._rng_lock if work.seed else nullcontext(),
                seeded(self._seed, work.seed, self._device),
                nullcontext() if self._gpu is None else self._gpu.computing(),
            ):
                result = fn()
            self._finish(work)
            trim_cache(self._device)
        finally:
            self.running.pop(work.lane, None)
        if self._pacer is not None:
            return result, start, self._pacer.hold(work.lane, self._pacer.seconds(work), start)
        return result, start, monotonic()

    def _finish(self, work: Work) -> None:
        """A computation that trails waits only for the one before it, so that the GPU's queue never runs empty."""
        if not work.trails or self._gpu is None or self._pacer is not None:
            self.until_done()
            return
        earlier = self._trailing
        self._trailing = self._gpu.event()
        if earlier is not None:
            earlier.synchronize()

    def _compute_marking[T](
        self, fn: Callable[[Callable[[Hashable], None]], T], work: Work, queued: Event | None, marks: Reached
    ) -> tuple[T, float, float]:
        start = monotonic()
        share = 0.0
        room = self._pacer.room(work.lane, self._pacer.seconds(work)) if self._pacer is not None else 0.0

        def mark(key: Hashable) -> None:
            nonlocal share
            share = max(share, work.marks.get(key, 0.0))  # as in the virtual world, at its share of the interval
            if self._stopped:
                raise Stopped("the world has ended")
            event = None if self._gpu is None else self._gpu.event()  # `key` is reached when the device comes to it
            self._loop.call_soon_threadsafe(self._when_reached, event, partial(marks.put, key, start + share * room))

        return self._compute(partial(fn, mark), work, queued)

    def _when_reached(self, event: Event | None, then: Callable[[], None]) -> None:
        """Call `then` on the loop: at once on a CPU, or when the GPU has reached `event`. Calls keep their order."""
        if self._gpu is not None:
            wait = self._lanes[MARKS].submit(event.synchronize if event is not None else lambda: None)
            wait.add_done_callback(lambda _: then())
        else:
            then()
