"""A range of the vector that a worker's buckets form together. The number of operators that act on it does not grow
with the number of buckets."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, reduce

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.devices.torch_private import add_each, copy_each
from shoal.mixing.deltas.agreed import SLAB


def dtype_of(blocks: Sequence[Block]) -> torch.dtype:
    """A dtype that can hold the gradients of all `blocks`, at least float32."""
    return reduce(torch.promote_types, {block.g.dtype for block in blocks}, torch.float32)


class FlatRange:
    """The elements from `start` to `stop` of `blocks` laid end to end. Call its methods inside a computation.

    A `key` names a vector of `Block.mixing_state`. Flat vectors have the `dtype`, and are on the device of the first
    bucket's gradient.
    """

    def __init__(self, blocks: Sequence[Block], start: int, stop: int, dtype: torch.dtype) -> None:
        self.blocks = blocks
        self.start = start
        self.numel = stop - start
        self.dtype = dtype

    @property
    def nbytes(self) -> int:
        return self.numel * self.dtype.itemsize

    @property
    def device(self) -> torch.device:
        return self.blocks[0].g.device

    @cached_property
    def cuts(self) -> dict[Block, slice]:
        """Each bucket that this range overlaps → the slice of it that the range covers."""
        cuts: dict[Block, slice] = {}
        start = self.start
        for block in self.blocks:
            cut = slice(max(0, start), min(block.numel, start + self.numel))
            if cut.start < cut.stop:
                cuts[block] = cut
            start -= block.numel
        return cuts

    def overlaps(self, other: FlatRange) -> bool:
        return self.start < other.start + other.numel and other.start < self.start + self.numel

    def part(self, cut: slice) -> FlatRange:
        return FlatRange(self.blocks, self.start + cut.start, self.start + cut.stop, self.dtype)

    def slabs(self) -> list[tuple[slice, FlatRange]]:
        """Its parts of at most `SLAB` elements, each with its place in this range."""
        if self.numel <= SLAB:
            return [(slice(0, self.numel), self)]
        cuts = (slice(start, min(start + SLAB, self.numel)) for start in range(0, self.numel, SLAB))
        return [(cut, self.part(cut)) for cut in cuts]

    def split(self, values: Tensor) -> list[Tensor]:
        """The flat `values` by bucket, each on the device of that bucket's gradient."""
        parts = values.split([cut.stop - cut.start for cut in self.cuts.values()]) if self.cuts else ()
        return [part.to(block.g.device) for block, part in zip(self.cuts, parts, strict=True)]

    def stored(self, values: Tensor) -> Tensor:
        """The flat `values` in the place and the type of a momentum; they themselves unless the buckets are lean."""
        first = self.blocks[0]
        return values.to(first.momentum_dtype).cpu() if first.is_lean else values

    def loaded(self, stored: Tensor) -> Tensor:
        """The inverse of `stored`."""
        return stored.to(self.device).to(self.dtype)

    def read(self, key: str) -> Tensor:
        return self._joined(self._state(key))

    def write(self, key: str, values: Tensor) -> None:
        _write(self._state(key), self.split(values))

    def add(self, key: str, change: Tensor) -> None:
        _add(self._state(key), self.split(change))

    def parameters_less(self, key: str) -> Tensor:
        return self._joined(self._parameters()).sub_(self.read(key))

    def shift_parameters(self, change: Tensor) -> None:
        _add(self._parameters(), self.split(change))
        for block in self.cuts:
            block.store()

    def _state(self, key: str) -> list[Tensor]:
        return [block.mixing_state[key][cut] for block, cut in self.cuts.items()]

    def _parameters(self) -> list[Tensor]:
        return [block.x.detach()[cut] for block, cut in self.cuts.items()]

    def _joined(self, parts: Sequence[Tensor]) -> Tensor:
        return torch.cat([part.to(self.device) for part in parts]).to(self.dtype)


def _write(targets: list[Tensor], values: list[Tensor]) -> None:
    if _are_together(targets, values):
        copy_each(targets, values)
        return
    for target, value in zip(targets, values, strict=True):
        target.copy_(value.to(target.dtype))


def _add(targets: list[Tensor], changes: list[Tensor]) -> None:
    """Offloaded targets are brought to the device, whose memory is far faster than the host's."""
    if _are_together(targets, changes):
        add_each(targets, changes)
        return
    for target, change in zip(targets, changes, strict=True):
        target.copy_(target.to(change.device).add_(change))


def _are_together(targets: list[Tensor], values: list[Tensor]) -> bool:
    return all(target.device == value.device for target, value in zip(targets, values, strict=True))
