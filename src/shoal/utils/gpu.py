"""CUDA streams, events and pinned (page-locked) memory.

Streams run asynchronously to each other and to the host, and the allocator may reuse freed memory before another stream
has read it. A tensor is therefore handed over with an `Event`, on which a thread or another stream waits. The rules:

* Every compute thread has its own stream (`Gpu.enter`) and synchronises before it returns, so any thread may use the
  result of `World.run`.
* Computations and copies wait for the GPU work that the event loop's thread queued before starting them.
* Threads wait without spinning, and a stream that waits blocks no thread.
"""

from __future__ import annotations

import platform
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import reduce
from itertools import cycle
from operator import add
from typing import Any, Protocol

import torch
from torch import Tensor, nn

THREADS = 8
"""Streams for compute threads: one for the event loop, one for each lane of a world, and one for collectives."""


class Event(Protocol):
    """A point in a stream's queue of work."""

    def query(self) -> bool:
        """Whether the device has reached it."""
        ...

    def synchronize(self) -> None:
        """Block until the device has reached it."""
        ...


class Gpu:
    """One CUDA device. "The current stream" is the calling thread's.

    Args:
        device: without an index, the calling thread's current device.
    """

    def __init__(self, device: torch.device) -> None:
        number = torch.cuda.current_device() if device.index is None else device.index
        self.device = torch.device("cuda", number)
        self._streams = [torch.cuda.Stream(self.device) for _ in range(THREADS)]
        self._next = cycle(self._streams)

    @property
    def card(self) -> str:
        """An identifier of this GPU that is unique across machines."""
        found = torch.cuda.get_device_properties(self.device)
        return str(getattr(found, "uuid", "")) or f"{platform.node()} {self.device}"

    def holds(self, tensor: Tensor) -> bool:
        """Whether `tensor` is in GPU memory."""
        return tensor.is_cuda

    def select(self) -> None:
        """Make this the calling thread's current device."""
        torch.cuda.set_device(self.device)

    def enter(self) -> None:
        """As `select`, and give the thread a stream of its own."""
        self.select()
        torch.cuda.set_stream(next(self._next))

    @contextmanager
    def inside(self) -> Iterator[None]:
        """As `enter`, until the context ends."""
        device, stream = torch.cuda.current_device(), torch.cuda.current_stream(self.device)
        self.enter()
        try:
            yield
        finally:
            torch.cuda.set_stream(stream)
            torch.cuda.set_device(device)

    def event(self) -> Event:
        """Record an event after all work queued on the current stream."""
        event = torch.cuda.Event(blocking=True)  # otherwise a waiting thread spins
        event.record(torch.cuda.current_stream(self.device))
        return event

    def follow(self, event: Event) -> None:
        """Make later work on the current stream wait for `event`. Does not block."""
        torch.cuda.current_stream(self.device).wait_event(event)  # type: ignore[arg-type]

    def take(self, tensors: Iterable[Tensor]) -> None:
        """Mark `tensors` from another stream as used by the current one, so that their memory is not reused before the
        work queued here is done."""
        for tensor in tensors:
            tensor.record_stream(torch.cuda.current_stream(self.device))

    def share(self, tensors: Iterable[Tensor]) -> None:
        """As `take`, for the streams of all compute threads."""
        for tensor in tensors:
            for stream in self._streams:
                tensor.record_stream(stream)

    def stream(self) -> Any:
        """A new stream for `copy`."""
        return torch.cuda.Stream(self.device)

    def copy(self, pairs: Sequence[tuple[Tensor, Tensor]], stream: Any) -> Event:
        """Copy each (source, target) pair asynchronously on `stream`, after the work queued on the current stream.

        Args:
            pairs: between this device and pinned memory, which must stay allocated until the copy is done; or within
                host memory, which is copied at once.
        """
        asked = self.event()
        with torch.cuda.stream(stream):
            self.follow(asked)
            for source, target in pairs:
                target.copy_(source, non_blocking=True)
                self.take(filter(self.holds, (source, target)))
            return self.event()

    def locked(self, nbytes: int) -> Tensor:
        """Allocate a byte vector in pinned host memory, which is slow."""
        return torch.empty(nbytes, dtype=torch.uint8, pin_memory=True)

    def lock(self, tensor: Tensor) -> None:
        """Pin the memory of a host `tensor`, which must stay allocated until `unlock`. Unlike `locked`, this does not
        round the size up to a power of two."""
        self.select()
        runtime: Any = torch.cuda.cudart()
        torch.cuda.check_error(int(runtime.cudaHostRegister(tensor.data_ptr(), tensor.nbytes, 0)))

    def unlock(self, tensors: list[Tensor]) -> None:
        """Undo `lock` for all `tensors`, and empty the list."""
        runtime: Any = torch.cuda.cudart()
        while tensors:
            runtime.cudaHostUnregister(tensors.pop().data_ptr())


def is_graphed(module: nn.Module) -> bool:
    """Whether `torch.cuda.make_graphed_callables` has replaced its forward pass. CUDA graphs read parameters at the
    addresses that they had during capture."""
    return getattr(vars(module).get("forward"), "__qualname__", "").startswith("make_graphed_callables.")


class Number:
    """A scalar that is copied from the GPU asynchronously. ``float`` waits for that copy only, not for later work."""

    def __init__(self, value: Tensor | float) -> None:
        self._arrived: Event | None = None
        if not (isinstance(value, Tensor) and value.is_cuda):
            self._value: Tensor | float = float(value)
            return
        self._value = torch.empty((), dtype=value.dtype, pin_memory=True)
        self._value.copy_(value.detach().reshape(()), non_blocking=True)
        self._arrived = event = torch.cuda.Event(blocking=True)
        event.record(torch.cuda.current_stream(value.device))

    def __float__(self) -> float:
        if self._arrived is not None:
            self._arrived.synchronize()
            self._value, self._arrived = float(self._value), None
        return float(self._value)


def total(numbers: Iterable[Number]) -> float:
    """Their sum, added in order. The rounding of the built-in `sum` depends on the Python version."""
    return reduce(add, map(float, numbers), 0.0)


def gpu_of(device: torch.device) -> Gpu | None:
    """None for a CPU, whose operations are synchronous."""
    return Gpu(device) if device.type == "cuda" else None
