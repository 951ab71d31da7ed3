"""What autograd saves for the backward pass, on its way down and back.

Several operators may save one tensor, or views of it, so memory is what moves. The newest stays, as far as there is
room, since the backward pass begins with it; what that needs next returns while it computes.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from shoal.memory._place import Place
from shoal.memory._protocol import Beside
from shoal.utils.tensors import is_dense

SMALL = 1 << 12
"""Memory of fewer bytes stays."""
AHEAD = 2
"""So many pieces of memory are on their way at a time, in either direction."""


class Piece:
    """Memory that was saved. `whole` is all of it as bytes, and None while it is below.

    Args:
        before: the one that was saved before it.
    """

    def __init__(self, whole: Tensor, place: Place, beside: Beside, before: Piece | None) -> None:
        self.whole: Tensor | None = whole
        self.nbytes, self._device = whole.numel(), whole.device
        self._before = None if before is None else weakref.ref(before)
        self._place, self._beside = place, beside
        self._below: Tensor | None = None
        self.gone: Callable[[], Any] = lambda: None  # returns when it is below
        self._arriving: Callable[[], Tensor] | None = None

    def leave(self) -> None:
        assert self.whole is not None
        self._below, whole, self.whole = self._place.take(self.nbytes), self.whole, None
        self.gone = self._beside(partial(_copy, whole, self._below), "store", "to_host", self.nbytes)

    def call(self) -> None:
        """It is to return."""
        if self.whole is None and self._arriving is None:
            self._arriving = self._beside(self._return, "load", "to_device", self.nbytes)

    def here(self) -> Tensor:
        """Its bytes, on the device. Those that were saved before it are on their way."""
        self.call()
        if self._arriving is not None:
            self.whole, self._arriving = self._arriving(), None
            if self.whole.is_cuda:
                self.whole.record_stream(torch.cuda.current_stream(self._device))
        piece: Piece | None = self
        for _ in range(AHEAD):
            piece = None if piece is None or piece._before is None else piece._before()
            if piece is not None:
                piece.call()
        assert self.whole is not None
        return self.whole

    def _return(self) -> Tensor:
        assert self._below is not None
        self.gone()
        return torch.empty(self.nbytes, dtype=torch.uint8, device=self._device).copy_(self._below, non_blocking=True)

    def __del__(self) -> None:
        """Autograd has let go of all that was saved of it."""
        with suppress(RuntimeError):  # the world has ended
            if self._arriving is not None:
                self._arriving()
            self.gone()
            if self._below is not None:
                self._place.give(self._below)


@dataclass(frozen=True, slots=True)
class Saved:
    """A tensor in a piece of memory."""

    piece: Piece
    dtype: torch.dtype
    shape: torch.Size
    strides: tuple[int, ...]
    start: int

    def tensor(self) -> Tensor:
        memory = self.piece.here().untyped_storage()
        return torch.empty(0, dtype=self.dtype, device=memory.device).set_(memory, self.start, self.shape, self.strides)


class Offloading:
    """What the forward passes inside `saving` save goes to `place`.

    Args:
        room: bytes of it that stay on the device; the newest piece does in any case.
    """

    def __init__(self, place: Place, beside: Beside, *, room: float) -> None:
        self._place, self._beside, self._room = place, beside, room
        self._here = deque[weakref.ref[Piece]]()
        self._leaving = deque[Callable[[], Any]]()

    @contextmanager
    def saving(self, lasting: Iterable[Tensor]) -> Iterator[None]:
        """A forward pass.

        Args:
            lasting: tensors that are there anyway, such as parameters.
        """
        found = _Pass(self, {t.untyped_storage()._cdata for t in lasting if is_dense(t)})
        with torch.autograd.graph.saved_tensors_hooks(found.pack, _unpack):
            yield

    def take(self, whole: Tensor, before: Piece | None) -> Piece:
        """Memory that is saved; the oldest leaves if there is too little room."""
        piece = Piece(whole, self._place, self._beside, before)
        here = [each for ref in self._here if (each := ref()) is not None and each.whole is not None]
        nbytes = sum(each.nbytes for each in here) + piece.nbytes
        while nbytes > self._room and here:
            oldest = here.pop(0)
            nbytes -= oldest.nbytes
            oldest.leave()
            self._leaving.append(oldest.gone)
            if len(self._leaving) > AHEAD:
                self._leaving.popleft()()
        self._here = deque(map(weakref.ref, [*here, piece]))
        return piece


class _Pass:
    def __init__(self, offloading: Offloading, lasting: Collection[int]) -> None:
        self._offloading, self._lasting = offloading, lasting
        self._known = dict[tuple[int, int], weakref.ref[Piece]]()
        self._last: weakref.ref[Piece] | None = None

    def pack(self, tensor: Tensor) -> Saved | Tensor:
        if not is_dense(tensor) or tensor.is_conj() or tensor.is_neg():
            return tensor
        memory = tensor.untyped_storage()
        if memory.nbytes() < SMALL or memory._cdata in self._lasting:
            return tensor
        key = memory._cdata, tensor._version  # what was written since it was saved is saved again
        piece = None if key not in self._known else self._known[key]()
        if piece is None:
            whole = torch.empty(0, dtype=torch.uint8, device=memory.device).set_(memory)
            piece = self._offloading.take(whole, None if self._last is None else self._last())
            self._last = self._known[key] = weakref.ref(piece)
            weakref.finalize(memory, self._known.pop, key, None)  # another one may come to lie there
        return Saved(piece, tensor.dtype, tensor.shape, tensor.stride(), int(tensor.storage_offset()))


def _unpack(saved: Saved | Tensor) -> Tensor:
    return saved.tensor() if isinstance(saved, Saved) else saved


def _copy(source: Tensor, target: Tensor) -> None:
    target.copy_(source, non_blocking=True)
