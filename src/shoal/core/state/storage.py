"""Where a bucket's parameters are stored between uses: in the bucket, offloaded, or in memory that FSDP2 owns.

A bucket computes with `Block.x`. Code that changes the parameters in their home must call `Block.fetch`; the bucket
stores its own writes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch
from torch import Tensor, nn

from shoal.memory import MOMENTUM_DTYPE, Gradients, LeanKeeper, Place
from shoal.tensors.storage import held, is_shard, replaced_data

State = Callable[[], Sequence[Tensor]]
"""Returns the vectors of an optimizer's state."""


class Home:
    """A bucket's storage. This default is the bucket's own memory, so nothing is copied. `pieces` are the parameters'
    views of `Block.x`."""

    def weights(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Allocate `Block.x`, as zeros, for a bucket whose parameters are initially on `device`."""
        return torch.zeros(numel, dtype=dtype, device=device)

    def gradient(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        """The same for `Block.wire`."""
        return self.weights(numel, dtype, device)

    def keep(self, vector: Tensor) -> Tensor:
        """Move a state vector of an algorithm to this storage; returns the tensor to use from now on."""
        return vector

    def keep_for_updates(self, vector: Tensor) -> Tensor:
        """The same for the optimizer."""
        return self.keep(vector)

    def momentum_dtype(self, dtype: torch.dtype) -> torch.dtype:
        """The type in which a momentum is stored that is computed in `dtype`."""
        return dtype

    def updating(self, x: Tensor, views: Sequence[Tensor], state: State) -> AbstractContextManager[object]:
        """The context of the optimizer's step, in which its `views` of `x` and its `state` are beside the gradient."""
        return nullcontext()

    def expecting_update(self, x: Tensor, state: State) -> AbstractContextManager[object]:
        """A context that announces `updating`, and whose end that update's result may wait for."""
        return nullcontext()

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

    def weights(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        return self._place.zeros(numel, dtype)

    def keep(self, vector: Tensor) -> Tensor:
        return self._place.keep(vector)

    def grad(self, p: Tensor, total: Tensor) -> Tensor | None:
        return None

    def add(self, total: Tensor, found: Tensor, then: Callable[[], None]) -> None:
        self._gradients.add(total, found.to_dense() if found.is_sparse else found, then)


class LeanHome(Home):
    """Lean state: the gradient is on the device, and the algorithm's state is offloaded. The exact weights and the
    optimizer's state are in either place, and are updated on the device."""

    def __init__(self, keeper: LeanKeeper) -> None:
        self._keeper = keeper
        self._parameters: Sequence[tuple[nn.Parameter, Tensor]] = ()
        self._has_refreshed = False
        """The update has written the working copies already."""

    def weights(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        place = self._keeper.place
        return self.gradient(numel, dtype, device) if place is None else place.zeros(numel, dtype)

    def gradient(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.zeros(numel, dtype=dtype, device=self._keeper.device)

    def keep(self, vector: Tensor) -> Tensor:
        return self._keeper.below.keep_for_transfers(vector)

    def keep_for_updates(self, vector: Tensor) -> Tensor:
        return vector if self._keeper.place is None else self.keep(vector)

    def momentum_dtype(self, dtype: torch.dtype) -> torch.dtype:
        return MOMENTUM_DTYPE

    def take_in(self, params: Sequence[nn.Parameter], pieces: Sequence[Tensor], *, lent: bool) -> None:
        super().take_in(params, pieces, lent=lent)
        self._parameters = [*zip(params, pieces, strict=True)]

    def fetch(self, pieces: Sequence[Tensor]) -> None:
        for parameter, _ in self._parameters:
            self._keeper.note_writing(parameter)

    def store(self, pieces: Sequence[Tensor]) -> None:
        for parameter, _ in () if self._has_refreshed else self._parameters:
            self._keeper.note_writing(parameter)
        self._has_refreshed = False

    def grad(self, p: Tensor, total: Tensor) -> Tensor | None:
        return None

    @contextmanager
    def updating(self, x: Tensor, views: Sequence[Tensor], state: State) -> Iterator[None]:
        if self._keeper.place is None:
            yield
            return
        vectors = state()
        with self._keeper.shuttle.visiting([x, *vectors]) as (weights, *copies):
            pairs = [*((view, _like(view, weights)) for view in views), *zip(vectors, copies, strict=True)]
            with replaced_data(pairs):
                yield
            for parameter, piece in self._parameters:
                self._keeper.refresh(parameter, _like(piece, weights))
            self._has_refreshed = True

    def expecting_update(self, x: Tensor, state: State) -> AbstractContextManager[object]:
        return nullcontext() if self._keeper.place is None else self._keeper.shuttle.expecting([x, *state()])


def _like(view: Tensor, copy: Tensor) -> Tensor:
    """The part of a bucket's `copy` that `view` is of the bucket."""
    return copy.as_strided(view.shape, view.stride(), view.storage_offset())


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
