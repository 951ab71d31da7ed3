"""Between a GPU's memory and the page-locked host memory from which transports send and into which they receive.

Each direction has a stream, in which copies follow one another without waiting for the host, and a thread, which waits
for them. Both go on beside computations and beside each other.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import accumulate, count
from typing import TypeVar

import torch
from torch import Tensor

from shoal.core.world import Peer
from shoal.transport.lane import Lane
from shoal.utils.gpu import Event, Gpu

T = TypeVar("T")

AHEAD = 2
"""Messages to one peer that are in host memory at a time: the one that leaves, and the next. The others wait on the
device: on a slow link a whole model would pile up in page-locked memory."""

ALIGNMENT = 64
"""Bytes at whose multiples tensors begin in a buffer."""


class Staging:
    """The copies of one device; made and called on the loop."""

    def __init__(self, gpu: Gpu) -> None:
        self._gpu = gpu
        self._out, self._in = gpu.stream(), gpu.stream()
        self._leaving, self._arriving = Lane("to host", gpu.select), Lane("to device", gpu.select)
        self._doors: dict[Peer, Door] = defaultdict(Door)
        self._buffers = Buffers(gpu.locked)

    @asynccontextmanager
    async def in_host(self, to: Peer, tensors: Sequence[Tensor], priority: int) -> AsyncIterator[tuple[Tensor, ...]]:
        """What is to be sent to a peer, in host memory while this is entered. What is there already stays as it is.

        Args:
            priority: who waits longest among the highest is next.
        """
        if not any(map(self._gpu.holds, tensors)):
            yield tuple(tensors)
            return
        async with self._doors[to].open(priority):
            tensors = [tensor.detach().resolve_conj().resolve_neg() for tensor in tensors]  # no copy does it in time
            places = layout(tensors)
            buffer = self._buffers.take(places[-1])
            copies = tuple(map(_view, tensors, [buffer[start:] for start in places]))
            event = self._gpu.copy(list(zip(tensors, copies, strict=True)), self._out)
            try:
                await self._leaving.job(event.synchronize).result()
                yield copies
            finally:
                self._buffers.give(buffer, event)

    def to_device(self, tensors: Sequence[Tensor]) -> asyncio.Future[tuple[Tensor, ...]]:
        """Copies on the device, once they are done, in the order of calls; of tensors in page-locked memory."""
        if not tensors:
            return self._arriving.submit(tuple)
        copies = tuple(torch.empty_like(tensor, device=self._gpu.device) for tensor in tensors)
        self._gpu.share(copies)
        event = self._gpu.copy(list(zip(tensors, copies, strict=True)), self._in)

        def arrive() -> tuple[Tensor, ...]:
            event.synchronize()
            return copies

        return self._arriving.submit(arrive)

    def close(self, seconds: float) -> None:
        """End both threads; each is waited for so long at most. Blocks."""
        for lane in (self._leaving, self._arriving):
            lane.finish()
        for lane in (self._leaving, self._arriving):
            lane.join(seconds)


class Door:
    """Lets `AHEAD` through at a time, the most urgent first, and of these who came first."""

    def __init__(self) -> None:
        self._room, self._number = AHEAD, count()
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []

    @asynccontextmanager
    async def open(self, priority: int) -> AsyncIterator[None]:
        if self._room:
            self._room -= 1
        else:
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiting, (-priority, next(self._number), turn))
            try:
                await turn
            except asyncio.CancelledError:
                if turn.done() and not turn.cancelled():  # it had its turn at the same instant
                    self._leave()
                raise
        try:
            yield
        finally:
            self._leave()

    def _leave(self) -> None:
        """Hand my place to the next one who still waits."""
        while self._waiting:
            *_, turn = heapq.heappop(self._waiting)
            if not turn.done():
                turn.set_result(None)
                return
        self._room += 1


class Buffers:
    """Page-locked memory that is used again: to make it is slow, and keeps the device waiting.

    There are never more buffers than were in use at one time; one that is too small makes room for a larger one.

    Args:
        make: a buffer of so many bytes.
    """

    def __init__(self, make: Callable[[int], Tensor]) -> None:
        self._make = make
        self._free: list[tuple[Tensor, Event]] = []  # and when the device has done with it

    def take(self, nbytes: int) -> Tensor:
        """One of at least so many bytes, which nobody else has and the device neither reads nor writes."""
        ready = sorted((k for k, (_, event) in enumerate(self._free) if event.query()), key=self._size)
        fitting = [k for k in ready if self._size(k) >= nbytes]
        if fitting:
            return self._free.pop(fitting[0])[0]
        if ready:
            del self._free[ready[-1]]
        return self._make(nbytes)

    def give(self, buffer: Tensor, event: Event) -> None:
        """Whoever took `buffer` needs it no longer, nor does the device once it comes to `event`."""
        self._free.append((buffer, event))

    def _size(self, k: int) -> int:
        return self._free[k][0].numel()


def layout(tensors: Sequence[Tensor]) -> list[int]:
    """Where each tensor begins in a buffer, in bytes; and last, where it ends."""
    sizes = [tensor.numel() * tensor.element_size() for tensor in tensors]
    return list(accumulate((-(-size // ALIGNMENT) * ALIGNMENT for size in sizes), initial=0))


def _view(tensor: Tensor, buffer: Tensor) -> Tensor:
    """The beginning of `buffer` as a contiguous tensor like `tensor`."""
    nbytes = tensor.numel() * tensor.element_size()
    return buffer[:nbytes].view(tensor.dtype).view(tensor.shape)
