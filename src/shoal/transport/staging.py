"""Copies between GPU memory and the page-locked host memory that transports send from and receive into.

Each direction has a stream, whose copies are asynchronous, and a thread that waits for them. Both directions
overlap with computation and with each other.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import accumulate, count

import torch
from torch import Tensor

from shoal.core.world import Peer
from shoal.devices.gpu import Event, Gpu, device_for
from shoal.transport.lane import Lane

AHEAD = 2
"""Messages per peer that are staged in host memory at a time: the one being sent, and the next. The others stay on the
GPU; otherwise a whole model would pile up in page-locked memory behind a slow link."""

ALIGNMENT = 64
"""Alignment of tensors in a buffer, in bytes."""


class Staging:
    """Stages the messages of one GPU. Create and call it on the event loop."""

    def __init__(self, gpu: Gpu) -> None:
        self._gpu = gpu
        self._out, self._in = gpu.stream(), gpu.stream()
        self._leaving, self._arriving = Lane("to host", gpu.select), Lane("to device", gpu.select)
        self._doors: dict[Peer, PrioritySemaphore] = defaultdict(PrioritySemaphore)
        self._buffers = Buffers(gpu.locked)

    @asynccontextmanager
    async def in_host(self, to: Peer, tensors: Sequence[Tensor], priority: int) -> AsyncIterator[tuple[Tensor, ...]]:
        """Yield host copies of `tensors`, valid inside the context. If none is on the GPU, nothing is copied.

        Args:
            priority: higher priorities are staged first, equal ones in order of arrival.
        """
        if not any(map(self._gpu.holds, tensors)):
            yield tuple(tensors)
            return
        async with self._doors[to].open(priority):
            tensors = [tensor.detach().resolve_conj().resolve_neg() for tensor in tensors]  # not left to the copy
            places = layout(tensors)
            buffer = self._buffers.take(places[-1])
            copies = tuple(map(_view, tensors, [buffer[start:] for start in places], strict=False))
            event = self._gpu.copy(list(zip(tensors, copies, strict=True)), self._out)
            try:
                await self._leaving.job(event.synchronize).result()
                yield copies
            finally:
                self._buffers.give(buffer, event)

    def to_device(self, tensors: Sequence[Tensor]) -> asyncio.Future[tuple[Tensor, ...]]:
        """Copy page-locked `tensors` to the GPU, if it has their dtype. The futures complete in call order."""
        if not tensors:
            return self._arriving.submit(tuple)
        copies = tuple(torch.empty_like(each, device=device_for(each.dtype, self._gpu.device)) for each in tensors)
        self._gpu.share(filter(self._gpu.holds, copies))
        event = self._gpu.copy(list(zip(tensors, copies, strict=True)), self._in)

        def arrive() -> tuple[Tensor, ...]:
            event.synchronize()
            return copies

        return self._arriving.submit(arrive)

    def close(self, seconds: float) -> None:
        """Stop both threads, blocking for at most `seconds` on each."""
        for lane in (self._leaving, self._arriving):
            lane.finish()
        for lane in (self._leaving, self._arriving):
            lane.join(seconds)


class PrioritySemaphore:
    """A semaphore with `AHEAD` slots, granted by priority and then in order of arrival."""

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
                if turn.done() and not turn.cancelled():  # the slot was granted at the same instant
                    self._leave()
                raise
        try:
            yield
        finally:
            self._leave()

    def _leave(self) -> None:
        """Pass the slot to the next waiter."""
        while self._waiting:
            *_, turn = heapq.heappop(self._waiting)
            if not turn.done():
                turn.set_result(None)
                return
        self._room += 1


class Buffers:
    """A pool of page-locked buffers. Allocating one is slow and stalls the GPU.

    The pool never holds more buffers than were in use at one time; a buffer that is too small is replaced.

    Args:
        make: allocates a buffer of the given size in bytes.
    """

    def __init__(self, make: Callable[[int], Tensor]) -> None:
        self._make = make
        self._free: list[tuple[Tensor, Event]] = []  # each is reusable after its event

    def take(self, nbytes: int) -> Tensor:
        """A buffer of at least `nbytes` that neither another caller nor the GPU is using."""
        ready = sorted((k for k, (_, event) in enumerate(self._free) if event.query()), key=self._size)
        fitting = [k for k in ready if self._size(k) >= nbytes]
        if fitting:
            return self._free.pop(fitting[0])[0]
        if ready:
            del self._free[ready[-1]]
        return self._make(nbytes)

    def give(self, buffer: Tensor, event: Event) -> None:
        """Return `buffer` to the pool. It is reused once the GPU has reached `event`."""
        self._free.append((buffer, event))

    def _size(self, k: int) -> int:
        return self._free[k][0].numel()


def layout(tensors: Sequence[Tensor]) -> list[int]:
    """The byte offset of each tensor in a buffer, followed by the total size."""
    sizes = [tensor.numel() * tensor.element_size() for tensor in tensors]
    return list(accumulate((-(-size // ALIGNMENT) * ALIGNMENT for size in sizes), initial=0))


def _view(tensor: Tensor, buffer: Tensor) -> Tensor:
    """The beginning of `buffer` as a contiguous tensor like `tensor`."""
    nbytes = tensor.numel() * tensor.element_size()
    return buffer[:nbytes].view(tensor.dtype).view(tensor.shape)
