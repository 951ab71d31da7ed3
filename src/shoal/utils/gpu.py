"""All that Shoal asks of a GPU beside tensors: streams, events and page-locked memory.

A GPU does things later than it is asked to, each stream in its own order and none in step with another or with the
host; and memory that is let go may be handed out again before another stream has read it. So whoever hands a tensor on
says when it is there, with an `Event`: a thread waits for it, or another stream follows it. In Shoal:

* Every thread that computes has a stream of its own (`Gpu.enter`). What a computation returns is there: its thread has
  waited for the device. So what comes from `World.run` may be used by anybody.
* What the loop's thread asks for by itself is followed by the computations and copies that it begins afterwards.
* Threads wait asleep; a stream that follows keeps no thread waiting.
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
"""Streams for threads that compute: the loop's, those of the lanes of a world, and one for collectives."""


class Event(Protocol):
    """A place in what one stream has been asked to do."""

    def query(self) -> bool:
        """Has the device come to it?"""
        ...

    def synchronize(self) -> None:
        """Wait until it has."""
        ...


class Gpu:
    """One CUDA device. "Here" is the calling thread's current stream on it.

    Args:
        device: without a number, the calling thread's current one.
    """

    def __init__(self, device: torch.device) -> None:
        number = torch.cuda.current_device() if device.index is None else device.index
        self.device = torch.device("cuda", number)
        self._streams = [torch.cuda.Stream(self.device) for _ in range(THREADS)]
        self._next = cycle(self._streams)

    @property
    def card(self) -> str:
        """Names the device among those of all machines."""
        found = torch.cuda.get_device_properties(self.device)
        return str(getattr(found, "uuid", "")) or f"{platform.node()} {self.device}"

    def holds(self, tensor: Tensor) -> bool:
        """Is it in a device's memory?"""
        return tensor.is_cuda

    def select(self) -> None:
        """The calling thread has to do with this device from now on, and with no other."""
        torch.cuda.set_device(self.device)

    def enter(self) -> None:
        """The same, and it computes, in a stream of its own."""
        self.select()
        torch.cuda.set_stream(next(self._next))

    @contextmanager
    def inside(self) -> Iterator[None]:
        """As `enter`, while this is entered."""
        device, stream = torch.cuda.current_device(), torch.cuda.current_stream(self.device)
        self.enter()
        try:
            yield
        finally:
            torch.cuda.set_stream(stream)
            torch.cuda.set_device(device)

    def event(self) -> Event:
        """The end of all that has been asked for here until now."""
        event = torch.cuda.Event(blocking=True)  # else a thread that waits keeps a core busy
        event.record(torch.cuda.current_stream(self.device))
        return event

    def follow(self, event: Event) -> None:
        """What is asked for here from now on comes after `event`. Nobody waits."""
        torch.cuda.current_stream(self.device).wait_event(event)  # type: ignore[arg-type]

    def take(self, tensors: Iterable[Tensor]) -> None:
        """`tensors` were made in another stream and are used here: if they are let go, their memory is not handed out
        again before the device has come to what has been asked for here by then."""
        for tensor in tensors:
            tensor.record_stream(torch.cuda.current_stream(self.device))

    def share(self, tensors: Iterable[Tensor]) -> None:
        """The same for all threads that have entered or will."""
        for tensor in tensors:
            for stream in self._streams:
                tensor.record_stream(stream)

    def stream(self) -> Any:
        """A stream for `copy`, beside those of threads."""
        return torch.cuda.Stream(self.device)

    def copy(self, pairs: Sequence[tuple[Tensor, Tensor]], stream: Any) -> Event:
        """Copy the first of each pair to the second, in `stream`, after what has been asked for here. Returns at once.

        Args:
            pairs: from this device to page-locked memory or back, which must stay until the copy is done; or within the
                host's memory, which is done at once.
        """
        asked = self.event()
        with torch.cuda.stream(stream):
            self.follow(asked)
            for source, target in pairs:
                target.copy_(source, non_blocking=True)
                self.take(filter(self.holds, (source, target)))
            return self.event()

    def locked(self, nbytes: int) -> Tensor:
        """A vector of bytes in page-locked host memory, which the device reads and writes by itself; slow to make."""
        return torch.empty(nbytes, dtype=torch.uint8, pin_memory=True)

    def lock(self, tensor: Tensor) -> None:
        """Page-lock the memory of `tensor`, which is on the host and stays until `unlock`. It takes what there is;
        `locked` rounds up to a power of two."""
        self.select()
        runtime: Any = torch.cuda.cudart()
        torch.cuda.check_error(int(runtime.cudaHostRegister(tensor.data_ptr(), tensor.nbytes, 0)))

    def unlock(self, tensors: list[Tensor]) -> None:
        """Undo `lock` for all `tensors`, and let go of them."""
        runtime: Any = torch.cuda.cudart()
        while tensors:
            runtime.cudaHostUnregister(tensors.pop().data_ptr())


def is_graphed(module: nn.Module) -> bool:
    """Has `torch.cuda.make_graphed_callables` put captured graphs in the place of its forward pass? They read its
    parameters where these were then."""
    return getattr(vars(module).get("forward"), "__qualname__", "").startswith("make_graphed_callables.")


class Number:
    """A tensor's only value on its way to the host: from a GPU it is asked for now, and waited for when somebody wants
    it. That does not wait for what the device was asked since."""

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
    """Their sum, added in their order: `sum` rounds in other ways, as its version of Python does."""
    return reduce(add, map(float, numbers), 0.0)


def gpu_of(device: torch.device) -> Gpu | None:
    """None of a CPU, which has done what it was asked to when a call returns."""
    return Gpu(device) if device.type == "cuda" else None
