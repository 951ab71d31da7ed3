"""The parameters that federated clients share, as one flat vector across buckets, without padding."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from functools import reduce

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.core.state.layout import local_shape
from shoal.errors import UserError


def is_personal(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


class SharedParameters:
    """All trained parameters except those that match a pattern in `personal`. Use its tensors inside a computation.

    Raises:
        UserError: a pattern matches no trained parameter, or none is left to share.
    """

    def __init__(self, blocks: Sequence[Block], personal: Sequence[str]) -> None:
        names = [piece.name for block in blocks for piece in block.spec.slices]
        for pattern in personal:
            if not any(fnmatchcase(name, pattern) for name in names):
                hint = f'write a pattern for names such as "{names[-1]}"; * matches any text'
                raise UserError("it matches no trained parameter", key="mixing.personal", value=pattern, hint=hint)
        self.names = [name for name in names if not is_personal(name, personal)]
        if not self.names:
            hint = 'write fewer patterns, or mixing.name = "none"'
            raise UserError("no parameter is left to share", key="mixing.personal", value=list(personal), hint=hint)
        shared = set(self.names)
        self.cuts = {
            block: [
                slice(start, start + size)
                for piece, start, size in zip(block.spec.slices, block.layout.starts, block.layout.sizes, strict=True)
                if not is_personal(piece.name, personal)
            ]
            for block in blocks
        }
        """Bucket → the elements of each of its shared parameters."""
        self.blocks = [block for block in blocks if self.cuts[block]]
        self.sizes = [cut.stop - cut.start for block in self.blocks for cut in self.cuts[block]]
        """The length of each of `names` in the vector."""
        self.shapes = [local_shape(piece) for b in self.blocks for piece in b.spec.slices if piece.name in shared]
        self.numel = sum(self.sizes)
        self.dtype = reduce(torch.promote_types, (block.g.dtype for block in self.blocks))
        self.nbytes = self.numel * self.dtype.itemsize
        self.like = torch.zeros(1, dtype=self.dtype, device=self.blocks[0].g.device).expand(self.numel)
        """A vector of zeros that takes no memory."""

    def gather(self, vector_of: Callable[[Block], Tensor]) -> Tensor:
        """The shared elements of `vector_of(block)` for all buckets, as one new vector. Each is laid out like
        `Block.x`."""
        vectors = ((block, vector_of(block)) for block in self.blocks)
        return torch.cat([vector[cut].to(self.like) for block, vector in vectors for cut in self.cuts[block]])

    def read(self, key: str, default: float = 0.0) -> Tensor:
        """A copy of the vector that `write` has stored under `key`, or one that is filled with `default`."""
        if key not in self.blocks[0].mixing_state:
            return self.like + default
        return self.gather(lambda block: block.mixing_state[key])

    def write(self, key: str, vector: Tensor) -> None:
        """Store `vector` in `Block.mixing_state`, and so in checkpoints. Personal parameters get zeros."""
        pieces = iter(vector.split(self.sizes))
        for block in self.blocks:
            if key not in block.mixing_state:
                block.mixing_state[key] = torch.zeros_like(block.g)
            for cut in self.cuts[block]:
                block.mixing_state[key][cut].copy_(next(pieces))

    def number(self, key: str) -> int | None:
        found = self.blocks[0].mixing_state.get(key)
        return None if found is None else int(found)

    def set_number(self, key: str, value: int) -> None:
        for block in self.blocks:
            block.mixing_state[key] = torch.tensor(value)

    def with_personal(self, block: Block, key: str) -> Tensor:
        """A copy of `block.x` whose shared parameters have the values stored under `key`."""
        x = block.x.detach().clone()
        for cut in self.cuts[block]:
            x[cut].copy_(block.mixing_state[key][cut])
        return x
