"""Brings offloaded vectors to the device for an update, and back. Three updates overlap: one's vectors arrive, one
computes, and one's vectors leave."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor

from shoal.devices import kernels
from shoal.devices.gpu import use_on_current_stream
from shoal.memory._types import Beside


class Shuttle:
    """An update is identified by the first of its vectors. One thread uses a shuttle at a time."""

    def __init__(self, device: torch.device, beside: Beside) -> None:
        self._device = device
        self._beside = beside
        self._expected = deque[Sequence[Tensor]]()
        self._announcements = 0
        self._arriving: tuple[Tensor, Callable[[], list[Tensor]]] | None = None
        self._leaving: Callable[[], None] | None = None

    @contextmanager
    def expecting(self, vectors: Sequence[Tensor]) -> Iterator[None]:
        """Announce the visit of `vectors`, after those that are announced already. They are back once one of these
        contexts has ended."""
        self._expected.append(vectors)
        self._announcements += 1
        try:
            yield
        finally:
            self._announcements -= 1
            self._expected.clear()
            self._take_arrival()
            self._await_return()

    @contextmanager
    def visiting(self, vectors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
        """Copies of `vectors` on the device, which are then written back."""
        copies = self._take_arrival(vectors[0]) or self._start(_loaded, vectors, self._device, lane="to_device")()
        for copy in copies:
            use_on_current_stream(copy)
        while self._expected and self._expected.popleft()[0] is not vectors[0]:
            pass  # an update without a gradient makes no visit
        if self._expected:
            following = self._expected[0]
            self._arriving = following[0], self._start(_loaded, following, self._device, lane="to_device")
        yield copies
        self._await_return()
        self._leaving = self._start(_store, vectors, copies, lane="to_host")
        if not self._announcements:
            self._await_return()

    def _start[T](
        self, transfer: Callable[..., T], vectors: Sequence[Tensor], other: object, *, lane: str
    ) -> Callable[[], T]:
        """Returns the function that waits for the result. A device that is not trusted transfers at once."""
        if kernels.are_plain():
            result = transfer(vectors, other, non_blocking=False)
            return lambda: result
        label = "load" if lane == "to_device" else "store"
        nbytes = sum(vector.nbytes for vector in vectors)
        return self._beside(partial(transfer, vectors, other, non_blocking=True), label, lane, nbytes)

    def _take_arrival(self, wanted: Tensor | None = None) -> list[Tensor] | None:
        """Wait for the vectors that are arriving, and return them if they are of the `wanted` update."""
        if self._arriving is None:
            return None
        first, wait = self._arriving
        self._arriving = None
        copies = wait()
        return copies if first is wanted else None

    def _await_return(self) -> None:
        if (wait := self._leaving) is not None:
            self._leaving = None
            wait()


@torch.no_grad()
def _loaded(vectors: Sequence[Tensor], device: torch.device, *, non_blocking: bool) -> list[Tensor]:
    return [vector.to(device, non_blocking=non_blocking, copy=True) for vector in vectors]


@torch.no_grad()
def _store(vectors: Sequence[Tensor], copies: Sequence[Tensor], *, non_blocking: bool) -> None:
    for vector, copy in zip(vectors, copies, strict=True):
        vector.copy_(copy, non_blocking=non_blocking)
