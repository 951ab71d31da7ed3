"""Where a bucket's parameters are stored between uses: in the bucket, offloaded, or in memory that FSDP2 owns.

A bucket computes with `Block.x`. Code that changes the parameters in their home must call `Block.fetch`; the bucket
stores its own writes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from shoal.memory import Gradients, Place
from shoal.utils.tensors import held, is_shard


class Home:
    """A bucket's storage. This default is the bucket's own memory, so nothing is copied. `pieces` are the parameters'
    views of `Block.x`."""

    def zeros(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Allocate a vector for a bucket whose parameters are initially on `device`."""
        return torch.zeros(numel, dtype=dtype, device=device)

    def keep(self, vector: Tensor) -> Tensor:
        """Move a state vector of an optimizer or algorithm to this storage; returns the tensor to use from now on."""
        return vector

    def take_in(self, params: Sequence[nn.Parameter], pieces: Sequence[Tensor], *, lent: bool) -> None:
        """Move the parameters into the bucket.

        Args:
            lent: the user's loop owns them, and may save its model in any way.
        """
        with torch.no_grad():
            for p, piece in zip(params, pieces, strict=True):
                piece.copy_(p)
                p.data = _alone(piece) if lent else piece

    def fetch(self, pieces: Sequence[Tensor]) -> None:
        """Copy the parameters into `pieces`."""

    def store(self, pieces: Sequence[Tensor]) -> None:
        """Copy `pieces` into the parameters."""

    def grad(self, p: Tensor, total: Tensor) -> Tensor | None:
        """The value for ``p.grad``: `total`, its view of the bucket's gradient, or None to accumulate through `add`."""
        return total if p.dtype == total.dtype else None

    def add(self, total: Tensor, found: Tensor, then: Callable[[], None]) -> None:
        """Add a gradient that autograd put outside the bucket to `total`, and call `then`."""
        total.add_(found.to_dense() if found.is_sparse else found)
        then()


class OffloadedHome(Home):
    """Offloaded storage. Parameters are copied to the device for a pass, and gradients are copied back.

    Args:
        note_writing: called with one of the bucket's parameters after they have been written.
    """

    def __init__(self, place: Place, gradients: Gradients, note_writing: Callable[[Tensor], None]) -> None:
        self._place, self._gradients, self._note_writing = place, gradients, note_writing

    def store(self, pieces: Sequence[Tensor]) -> None:
        self._note_writing(pieces[0])

    def zeros(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        return self._place.zeros(numel, dtype)

    def keep(self, vector: Tensor) -> Tensor:
        return self._place.keep(vector)

    def grad(self, p: Tensor, total: Tensor) -> Tensor | None:
        return None

    def add(self, total: Tensor, found: Tensor, then: Callable[[], None]) -> None:
        self._gradients.add(total, found.to_dense() if found.is_sparse else found, then)


class Shards(Home):
    """Storage that another library owns, such as the shards that FSDP2's all-gathers read.

    Args:
        shards: the parameters' parts in this process, as views of that memory.
    """

    def __init__(self, shards: Sequence[Tensor]) -> None:
        self._shards = tuple(shards)

    def take_in(self, params: Sequence[nn.Parameter], pieces: Sequence[Tensor], *, lent: bool) -> None:
        """The parameters stay in place."""

    @torch.no_grad()
    def fetch(self, pieces: Sequence[Tensor]) -> None:
        for piece, shard in zip(pieces, self._shards, strict=True):
            piece.copy_(shard)

    @torch.no_grad()
    def store(self, pieces: Sequence[Tensor]) -> None:
        for piece, shard in zip(pieces, self._shards, strict=True):
            shard.copy_(piece)


def home_of(params: Sequence[nn.Parameter]) -> Home:
    """DTensor shards stay in place; other parameters move into the bucket."""
    return Shards([held(p) for p in params]) if any(map(is_shard, params)) else Home()


def _alone(view: Tensor) -> Tensor:
    """`view`, in the same memory, with a storage object of its own.

    Libraries that save models treat tensors with one storage as tied, and would write only a bucket's first parameter.
    """
    try:
        return torch.from_dlpack(view).as_strided(view.size(), view.stride())  # it forgets strides of a single element
    except BufferError, RuntimeError, TypeError, ValueError:  # DLPack lacks this device or dtype
        return view


class Vectors(dict[str, Tensor]):
    """An algorithm's state for a bucket. Vectors are stored through `keep`; scalars are stored as they are."""

    def __init__(self, keep: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self._keep = keep

    def __setitem__(self, name: str, value: Tensor) -> None:
        super().__setitem__(name, self._keep(value) if value.ndim else value)

    def setdefault(self, name: str, default: Tensor) -> Tensor:  # type: ignore[override]
        if name not in self:
            self[name] = default
        return self[name]
