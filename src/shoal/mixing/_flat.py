"""A range of the vector that a worker's buckets form together. The number of operators that act on it does not grow
with the number of buckets."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, reduce

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.utils.torch_private import add_each, copy_each


def dtype_of(blocks: Sequence[Block]) -> torch.dtype:
    """A dtype that can hold the gradients of all `blocks`, at least float32."""
    return reduce(torch.promote_types, {block.g.dtype for block in blocks}, torch.float32)


class FlatRange:
    """The elements from `start` to `stop` of `blocks` laid end to end. Call its methods inside a computation.

    A `key` names a vector of `Block.mixing_state`. Flat vectors have the `dtype`, and are on the first bucket's device.
    """

    def __init__(self, blocks: Sequence[Block], start: int, stop: int, dtype: torch.dtype) -> None:
        self._blocks = blocks
        self.start = start
        self.numel = stop - start
        self.dtype = dtype

    @property
    def nbytes(self) -> int:
        return self.numel * self.dtype.itemsize

    @property
    def device(self) -> torch.device:
        return self._blocks[0].g.device

    @cached_property
    def cuts(self) -> dict[Block, slice]:
        """Each bucket that this range overlaps → the slice of it that the range covers."""
        cuts: dict[Block, slice] = {}
        start = self.start
        for block in self._blocks:
            cut = slice(max(0, start), min(block.numel, start + self.numel))
            if cut.start < cut.stop:
                cuts[block] = cut
            start -= block.numel
        return cuts

    def part(self, cut: slice) -> FlatRange:
        return FlatRange(self._blocks, self.start + cut.start, self.start + cut.stop, self.dtype)

    def split(self, values: Tensor) -> list[Tensor]:
        """The flat `values` by bucket, each on that bucket's device."""
        parts = values.split([cut.stop - cut.start for cut in self.cuts.values()]) if self.cuts else ()
        return [part.to(block.g.device) for block, part in zip(self.cuts, parts, strict=True)]

    def read(self, key: str) -> Tensor:
        return self._joined(self._state(key))

    def write(self, key: str, values: Tensor) -> None:
        copy_each(self._state(key), self.split(values))

    def add(self, key: str, change: Tensor) -> None:
        add_each(self._state(key), self.split(change))

    def parameters_less(self, key: str) -> Tensor:
        return self._joined(self._parameters()).sub_(self.read(key))

    def shift_parameters(self, change: Tensor) -> None:
        add_each(self._parameters(), self.split(change))
        for block in self.cuts:
            block.store()

    def _state(self, key: str) -> list[Tensor]:
        return [block.mixing_state[key][cut] for block, cut in self.cuts.items()]

    def _parameters(self) -> list[Tensor]:
        return [block.x.detach()[cut] for block, cut in self.cuts.items()]

    def _joined(self, parts: Sequence[Tensor]) -> Tensor:
        return torch.cat([part.to(self.device) for part in parts]).to(self.dtype)
