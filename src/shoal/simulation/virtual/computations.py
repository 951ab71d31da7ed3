"""The computations of one simulated peer: each lane runs its own in order, and lanes overlap.

A computation takes the time that the device model predicts. In numeric mode its function runs at one point of that
interval: at the start, or at a seeded random point to expose races. Its marks are released during the interval, and its
result at the end.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from shoal.core.world import Peer, Work
from shoal.simulation.virtual.clock import VirtualLoop, tell
from shoal.simulation.virtual.faults import Sleep
from shoal.utils.trace import Span, Trace
from shoal.worlds.seeds import seeded


@dataclass(slots=True, eq=False)
class Computation:
    """One call of `World.run`, or of `World.reach` if it has `marks`. `call` is None where nothing is executed."""

    call: Callable[[], Any] | None
    work: Work
    future: asyncio.Future[Any]
    result: Any = None
    error: Exception | None = None
    start: float = 0.0
    stop: float = 0.0
    marks: Marks | None = None
    marked: list[Hashable] = field(default_factory=list)  # by the function, in order
    due: deque[Hashable] | None = None  # marked, but not yet released


class Lanes:
    """Runs one peer's computations in virtual time.

    Args:
        seconds: the duration of a computation, given its start time.
        fuzz: draws the point at which a function runs, as a fraction of the available time; None: always the start.
    """

    def __init__(
        self,
        loop: VirtualLoop,
        trace: Trace,
        peer: Peer,
        *,
        seconds: Callable[[Work, float], float],
        sleep: Sleep,
        seed: int,
        device: torch.device,
        fuzz: Callable[[], float] | None,
    ) -> None:
        self._loop, self._trace, self._peer = loop, trace, peer
        self._seconds, self._sleep, self._seed, self._device, self._fuzz = seconds, sleep, seed, device, fuzz
        self._queues: dict[str, deque[Computation]] = {}  # the first of a lane is the one that is running
        self._closed = False
        self._rest: asyncio.Future[None] | None = None

    def add(self, computation: Computation) -> None:
        """Start `computation` when its lane has done everything that was added before."""
        queue = self._queues.get(computation.work.lane)
        if queue is None:
            queue = self._queues[computation.work.lane] = deque()
        queue.append(computation)
        if len(queue) == 1:
            self._start(computation)

    @property
    def busy(self) -> bool:
        """Whether any computation is running or queued."""
        return any(self._queues.values())

    async def at_rest(self) -> None:
        """Drop the queued computations and wait for the running ones."""
        for queue in self._queues.values():
            while len(queue) > 1:
                queue.pop()
        if self.busy and not self._closed:
            self._rest = self._loop.create_future()
            await self._rest

    def close(self) -> None:
        """Stop all computations, because the peer has crashed."""
        self._closed = True
        if self._rest is not None:
            tell(self._rest)

    def _start(self, computation: Computation) -> None:
        start = computation.start = self._sleep.awake(self._loop.time())
        seconds = self._seconds(computation.work, start)
        computation.stop = self._sleep.after(start, seconds)
        if computation.call is None:
            if computation.marks is not None:
                shares = computation.work.marks
                self._release(computation, sorted(shares, key=shares.__getitem__))
        else:  # deferred, so that anything started at the same moment, such as sending a tensor, comes first
            room = seconds if computation.marks is None else seconds * min(computation.work.marks.values(), default=1.0)
            share = 0.0 if self._fuzz is None else self._fuzz()
            self._loop.at(self._sleep.after(start, share * room), self._execute, computation)
        self._loop.at(computation.stop, self._finish, computation)

    def _execute(self, computation: Computation) -> None:
        call, computation.call = computation.call, None
        if call is None or self._closed:
            return
        try:
            with seeded(self._seed, computation.work.seed, self._device):
                computation.result = call()
        except Exception as error:
            computation.error = error
        if computation.marks is not None:
            self._release(computation, computation.marked)

    def _finish(self, computation: Computation) -> None:
        if self._closed:
            return
        self._execute(computation)  # if its random point fell on the very end
        while computation.due:
            self._mark(computation)
        computation.marks = None  # they refer to each other
        work = computation.work
        self._trace.span(Span(self._peer, work.lane, work.label, computation.start, self._loop.time()))
        queue = self._queues[work.lane]
        queue.popleft()
        tell(computation.future, computation.result, computation.error)
        if queue:
            self._start(queue[0])
        elif self._rest is not None and not self.busy:
            tell(self._rest)

    # ------------------------------------------------------------------------------------------------- marks

    def _release(self, computation: Computation, keys: Sequence[Hashable]) -> None:
        """Schedule the release of `keys`, in this order."""
        start, stop = computation.start, computation.stop
        computation.due = deque(keys)
        for share in release_shares(keys, computation.work.marks):
            self._loop.at(start + share * (stop - start), self._mark, computation)

    def _mark(self, computation: Computation) -> None:
        """Release the next mark."""
        if computation.due and computation.marks is not None and not self._closed:
            computation.marks.put(computation.due.popleft())


def release_shares(keys: Sequence[Hashable], shares: Mapping[Hashable, float]) -> list[float]:
    """The release times of keys marked in this order, as fractions of the interval. No key overtakes another.

    A key without a share is released with the next that has one, or at the end.
    """
    highest, out = 0.0, []
    for key in keys:
        highest = max(highest, shares.get(key, 0.0))
        out.append(highest)
    known = 1.0
    for n in reversed(range(len(keys))):
        known = out[n] = out[n] if keys[n] in shares else known
    return out


class Marks:
    """The iterator that `World.reach` returns. The computation starts when the first key is requested."""

    __slots__ = ("_computation", "_keys", "_lanes", "_started", "_waiter")

    def __init__(self, lanes: Lanes, computation: Computation) -> None:
        self._lanes, self._computation = lanes, computation
        self._started = False
        self._keys: deque[Hashable] = deque()
        self._waiter: asyncio.Future[None] | None = None
        computation.marks = self

    def put(self, key: Hashable) -> None:
        self._keys.append(key)
        self._wake()

    def __aiter__(self) -> Marks:
        return self

    async def __anext__(self) -> Hashable:
        future = self._computation.future
        if not self._started:
            self._started = True
            future.add_done_callback(self._wake)
            self._lanes.add(self._computation)
        while not self._keys:
            if future.done():
                future.result()  # raises what the function raised
                raise StopAsyncIteration
            self._waiter = future.get_loop().create_future()
            await self._waiter
        return self._keys.popleft()

    def _wake(self, _: object = None) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
