"""Where the parameters of a block live between uses: in the block itself, or in memory that somebody else owns.

A block computes with `Block.x`. Whoever has let the parameters change in their home calls `Block.fetch` before that;
the block itself stores what it has written.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from shoal.memory import Gradients, Place
from shoal.utils.tensors import held, is_shard


class Home:
    """The block's own memory, where nothing is to be copied. `pieces` are the parameters' places in `Block.x`, in their
    own shapes."""

    def zeros(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Memory for a vector of the block, whose parameters are on `device` when it is made."""
        return torch.zeros(numel, dtype=dtype, device=device)

    def keep(self, vector: Tensor) -> Tensor:
        """Where a vector is kept that an optimizer or a mixing has made; what is written to it is written there."""
        return vector

    def take_in(self, params: Sequence[nn.Parameter], pieces: Sequence[Tensor], *, lent: bool) -> None:
        """The parameters move into the block.

        Args:
            lent: by a loop of one's own, which may save its model in any way.
        """
        with torch.no_grad():
            for p, piece in zip(params, pieces, strict=True):
                piece.copy_(p)
                p.data = _alone(piece) if lent else piece

    def fetch(self, pieces: Sequence[Tensor]) -> None:
        """`pieces` are to hold the parameters."""

    def store(self, pieces: Sequence[Tensor]) -> None:
        """The parameters are to be what `pieces` hold."""

    def grad(self, p: Tensor, total: Tensor) -> Tensor | None:
        """What autograd is to add the gradients of `p` to: `total`, its part of the block's; None: to nothing."""
        return total if p.dtype == total.dtype else None

    def add(self, total: Tensor, found: Tensor, then: Callable[[], None]) -> None:
        """Autograd has `found` a gradient outside of the block: add it to `total`, and then call `then`."""
        total.add_(found.to_dense() if found.is_sparse else found)
        then()


class Below(Home):
    """One level below the device that computes. Parameters go there for a pass, and gradients come back.

    Args:
        note_writing: told when the block has written its parameters, with one of them.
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
    """Memory whose storage somebody else owns, as FSDP2 does, whose all-gathers read it.

    Args:
        shards: the parameters' parts in this process, as views of that memory.
    """

    def __init__(self, shards: Sequence[Tensor]) -> None:
        self._shards = tuple(shards)

    def take_in(self, params: Sequence[nn.Parameter], pieces: Sequence[Tensor], *, lent: bool) -> None:
        """They stay."""

    @torch.no_grad()
    def fetch(self, pieces: Sequence[Tensor]) -> None:
        for piece, shard in zip(pieces, self._shards, strict=True):
            piece.copy_(shard)

    @torch.no_grad()
    def store(self, pieces: Sequence[Tensor]) -> None:
        for piece, shard in zip(pieces, self._shards, strict=True):
            shard.copy_(piece)


def home_of(params: Sequence[nn.Parameter]) -> Home:
    """Shards of larger parameters stay where they are; all others move into the block."""
    return Shards([held(p) for p in params]) if any(map(is_shard, params)) else Home()


def _alone(view: Tensor) -> Tensor:
    """`view`, in the same memory, as a tensor that shares its storage with no other.

    What shares one is tied to whoever saves models, so of a block only the first parameter would be written.
    """
    try:
        return torch.from_dlpack(view).as_strided(view.size(), view.stride())  # it forgets strides of a single element
    except (BufferError, RuntimeError, TypeError, ValueError):  # a device or dtype that cannot
        return view


class Vectors(dict[str, Tensor]):
    """What a mixing keeps of a block, where `keep` puts it; numbers stay as they are."""

    def __init__(self, keep: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self._keep = keep

    def __setitem__(self, name: str, value: Tensor) -> None:
        super().__setitem__(name, self._keep(value) if value.ndim else value)

    def setdefault(self, name: str, default: Tensor) -> Tensor:  # type: ignore[override]
        if name not in self:
            self[name] = default
        return self[name]
