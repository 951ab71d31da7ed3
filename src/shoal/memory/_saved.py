"""Activation offloading through autograd's saved-tensor hooks.

Several operators may save the same tensor, or views of it, so whole storages are transferred. The newest stay on the
device while they fit, because the backward pass needs them first; older ones are prefetched while it runs.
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

from shoal.devices.gpu import use_on_current_stream
from shoal.devices.torch_private import storage_id, tensor_version
from shoal.memory._place import Place
from shoal.memory._types import Beside
from shoal.tensors.storage import is_dense

SMALL = 1 << 12
"""Storages of fewer bytes stay on the device."""
AHEAD = 2
"""Transfers in flight in each direction."""


class Piece:
    """A saved storage. `whole` holds its bytes, or None while offloaded; `before` was saved just before it."""

    def __init__(self, whole: Tensor, place: Place, beside: Beside, before: Piece | None) -> None:
        self.whole: Tensor | None = whole
        self.nbytes, self._device = whole.numel(), whole.device
        self._before = None if before is None else weakref.ref(before)
        self._place, self._beside = place, beside
        self._below: Tensor | None = None
        self.gone: Callable[[], Any] = lambda: None  # waits until it is offloaded
        self._arriving: Callable[[], Tensor] | None = None

    def leave(self) -> None:
        assert self.whole is not None
        self._below, whole, self.whole = self._place.take(self.nbytes), self.whole, None
        self.gone = self._beside(partial(_copy, whole, self._below), "store", "to_host", self.nbytes)

    def prefetch(self) -> None:
        if self.whole is None and self._arriving is None:
            self._arriving = self._beside(self._load, "load", "to_device", self.nbytes)

    def here(self) -> Tensor:
        """The bytes on the device. Also prefetches the pieces saved before this one."""
        self.prefetch()
        if self._arriving is not None:
            self.whole, self._arriving = self._arriving(), None
            use_on_current_stream(self.whole)
        piece: Piece | None = self
        for _ in range(AHEAD):
            piece = None if piece is None or piece._before is None else piece._before()
            if piece is not None:
                piece.prefetch()
        assert self.whole is not None
        return self.whole

    def _load(self) -> Tensor:
        assert self._below is not None
        self.gone()
        return torch.empty(self.nbytes, dtype=torch.uint8, device=self._device).copy_(self._below, non_blocking=True)

    def __del__(self) -> None:
        """Recycle the offload buffer once autograd has released the piece."""
        with suppress(RuntimeError):  # the world has shut down
            if self._arriving is not None:
                self._arriving()
            self.gone()
            if self._below is not None:
                self._place.give(self._below)


@dataclass(frozen=True, slots=True)
class Saved:
    """A saved tensor, as a view into a `Piece`."""

    piece: Piece
    dtype: torch.dtype
    shape: torch.Size
    strides: tuple[int, ...]
    start: int

    def tensor(self) -> Tensor:
        memory = self.piece.here().untyped_storage()
        return torch.empty(0, dtype=self.dtype, device=memory.device).set_(memory, self.start, self.shape, self.strides)


class Offloading:
    """Offloads the activations saved inside `saving` to `place`.

    Args:
        room: activation bytes that stay on the device; the newest piece always stays.
        reserve: bytes of `place` to allocate for them at once.
    """

    def __init__(self, place: Place, beside: Beside, *, room: float, reserve: float = 0) -> None:
        place.reserve(int(reserve))
        self._place, self._beside, self._room = place, beside, room
        self._here = deque[weakref.ref[Piece]]()
        self._leaving = deque[Callable[[], Any]]()

    @contextmanager
    def saving(self, lasting: Iterable[Tensor]) -> Iterator[None]:
        """Context for one forward pass. `lasting` tensors, such as parameters, are never offloaded."""
        found = _Pass(self, {storage_id(t.untyped_storage()) for t in lasting if is_dense(t)})
        with torch.autograd.graph.saved_tensors_hooks(found.pack, _unpack):
            yield

    def take(self, whole: Tensor, before: Piece | None) -> Piece:
        """Register a saved storage, and offload the oldest ones that no longer fit."""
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
        if memory.nbytes() < SMALL or storage_id(memory) in self._lasting:
            return tensor
        key = storage_id(memory), tensor_version(tensor)  # a storage modified since it was saved is saved again
        piece = None if key not in self._known else self._known[key]()
        if piece is None:
            whole = torch.empty(0, dtype=torch.uint8, device=memory.device).set_(memory)
            piece = self._offloading.take(whole, None if self._last is None else self._last())
            self._last = self._known[key] = weakref.ref(piece)
            weakref.finalize(memory, self._known.pop, key, None)  # its address may be reused
        return Saved(piece, tensor.dtype, tensor.shape, tensor.stride(), int(tensor.storage_offset()))


def _unpack(saved: Saved | Tensor) -> Tensor:
    return saved.tensor() if isinstance(saved, Saved) else saved


def _copy(source: Tensor, target: Tensor) -> None:
    target.copy_(source, non_blocking=True)
