"""PowerSGD: all-reduce of two low-rank factors of each gradient matrix, warm-started from the previous step.

    M_i = G_i + e_i                                     G_i: worker i's gradient of one parameter, [rows, columns]
    P   = orthonormal(sum_i M_i Q)                      first all-reduce
    Q   <- sum_i M_i' P                                 second all-reduce
    e_i <- M_i - P Q' / n                               error feedback

P Q' is the projection of the summed M_i onto the subspace P, so the factors can be all-reduced rather than gathered:
rank · (rows + columns) values instead of rows · columns. One power iteration per step suffices, because gradients
change slowly. Parameters keep their own shapes, whatever the buckets; vectors, and matrices whose factors would not be
smaller, are summed uncompressed. It takes two more vectors of memory. Replicas are bit-identical if all workers use the
same kind of device.

Source: Vogels, Karimireddy and Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization",
NeurIPS 2019 (algorithms 1 and 2).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import torch
from pydantic import Field
from torch import Tensor

from shoal.compress.low_rank import orthonormal
from shoal.core.state import Block
from shoal.core.state.layout import local_shape
from shoal.core.world import Key, Tag, Work
from shoal.mixing._base import BaseMixing, options_of
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._two_hops import ordered_sum
from shoal.tensors.finite import finite
from shoal.utils import registry

ERROR = "power.error"
FACTOR = "power.factor"
"""State keys [numel]: the residual, and each parameter's Q, stored at the start of that parameter's slice."""


class Options(registry.Options):
    rank: int = Field(
        default=4, ge=1, description="Columns of the factors. Raise it if the loss suffers; 1, 2 and 4 are usual."
    )


@dataclass(frozen=True, slots=True)
class MatrixSlice:
    """One parameter's position in its bucket. With `rank` 0 it is summed uncompressed."""

    start: int
    rows: int
    columns: int
    rank: int

    @property
    def place(self) -> slice:
        return slice(self.start, self.start + self.rows * self.columns)

    @property
    def factor(self) -> slice:
        return slice(self.start, self.start + self.columns * self.rank)

    def matrix(self, flat: Tensor) -> Tensor:
        return flat[self.place].view(self.rows, self.columns)

    def q(self, flat: Tensor) -> Tensor:
        return flat[self.factor].view(self.columns, self.rank)


def pieces_of(block: Block, rank: int) -> list[MatrixSlice]:
    """A parameter is the matrix [first dimension, all others], in the order in which its elements lie in memory."""
    found = []
    for start, size, piece in zip(block.layout.starts, block.layout.sizes, block.spec.slices, strict=True):
        shape = local_shape(piece)
        rows = shape[0] if len(shape) > 1 and shape[0] else max(1, size)
        columns = size // rows if size else 0
        smaller = len(shape) > 1 and rank * (rows + columns) < size
        found.append(MatrixSlice(start, rows, columns, rank if smaller else 0))
    return found


class PowerSGD(BaseMixing):
    """Two all-reduces per bucket: first every P, the uncompressed parameters, sample weights and use counts; then
    every Q. The factors are small enough for latency to dominate, so both take two hops rather than a ring.
    """

    traits = Traits(replicas_equal=True, gradients=True, lends=True, hides=True, vectors=2, reforms=True, forgets=True)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        rank = options_of(context, Options).rank
        self._pieces: dict[Key, Sequence[MatrixSlice]] = {block.key: pieces_of(block, rank) for block in self.blocks}

    async def update(self, block: Block, t: int) -> None:
        if len(block.owners.peers) > 1:
            await self._sum(block, t)
        await self.clip_and_step(block, t)

    async def _sum(self, block: Block, t: int) -> None:
        """Replace ``block.wire`` by the low-rank approximation of its sum over workers."""
        run = self.world.run
        peers = block.owners.peers
        low_rank = [piece for piece in self._pieces[block.key] if piece.rank]
        uncompressed = [piece for piece in self._pieces[block.key] if not piece.rank]
        work = Work("factor", touched_bytes=4.0 * block.wire_nbytes, lane="update")
        numel = sum(p.rows * p.rank for p in low_rank) + sum(p.rows * p.columns for p in uncompressed)
        first = _placeholder(block, numel + block.wire.numel() - block.numel)
        first = await run(partial(self._local_p, block, low_rank, uncompressed), work, timing=first)
        await ordered_sum(self.world, first, sorted(peers), Tag("p", t, block.key))
        second = _placeholder(block, sum(p.columns * p.rank for p in low_rank))
        bases, second = await run(
            partial(self._local_q, block, low_rank, uncompressed, first), work, timing=([], second)
        )
        if not low_rank:
            return
        await ordered_sum(self.world, second, sorted(peers), Tag("q", t, block.key))
        await run(partial(self._reconstruct, block, low_rank, bases, second), work)

    def _local_p(self, block: Block, low_rank: Sequence[MatrixSlice], uncompressed: Sequence[MatrixSlice]) -> Tensor:
        """Add the residual to `block.g`; return the local term of every P, followed by the uncompressed values."""
        if low_rank:
            self._begin(block, low_rank)
        parts = []
        for piece in low_rank:
            mine = piece.matrix(block.g).add_(piece.matrix(block.mixing_state[ERROR]))
            parts.append((mine @ piece.q(block.mixing_state[FACTOR])).view(-1))
        return torch.cat([*parts, *(block.g[piece.place] for piece in uncompressed), block.wire[block.numel :]])

    def _local_q(
        self, block: Block, low_rank: Sequence[MatrixSlice], uncompressed: Sequence[MatrixSlice], first: Tensor
    ) -> tuple[list[Tensor], Tensor]:
        """Store the uncompressed sums; return the basis of every P and the local term of every Q."""
        sizes = [p.rows * p.rank for p in low_rank] + [p.rows * p.columns for p in uncompressed]
        *parts, tail = first.split([*sizes, block.wire.numel() - block.numel])
        for piece, part in zip(uncompressed, parts[len(low_rank) :], strict=True):
            block.g[piece.place] = part
        block.wire[block.numel :] = tail
        bases = [part.view(p.rows, p.rank) for p, part in zip(low_rank, parts, strict=False)]
        bases = [orthonormal(p) if finite(p) else p for p in bases]
        mine = [(piece.matrix(block.g).T @ p).reshape(-1) for piece, p in zip(low_rank, bases, strict=True)]
        return bases, torch.cat(mine) if mine else first[:0]

    def _reconstruct(
        self, block: Block, low_rank: Sequence[MatrixSlice], bases: Sequence[Tensor], second: Tensor
    ) -> None:
        """Write the summed matrices and update the residual and Q. A non-finite sum leaves that state unchanged."""
        n = len(block.owners.peers)
        parts = second.split([piece.columns * piece.rank for piece in low_rank])
        for piece, p, part in zip(low_rank, bases, parts, strict=True):
            q = part.view(piece.columns, piece.rank)
            mine = piece.matrix(block.g)
            total = p @ q.T
            if finite(total):
                piece.matrix(block.mixing_state[ERROR]).copy_(mine).sub_(total, alpha=1 / n)
                piece.q(block.mixing_state[FACTOR]).copy_(q)
            mine.copy_(total)

    def _begin(self, block: Block, low_rank: Sequence[MatrixSlice]) -> None:
        if ERROR in block.mixing_state:
            return
        for name in (ERROR, FACTOR):
            block.mixing_state[name] = torch.zeros_like(block.g)
        for piece in low_rank:
            drawn = torch.randn(piece.columns, piece.rank, generator=self.world.rng("power", *block.key, piece.start))
            piece.q(block.mixing_state[FACTOR]).copy_(orthonormal(drawn))


def _placeholder(block: Block, numel: int) -> Tensor:
    """A placeholder vector for timing-only simulation."""
    return torch.empty(numel, dtype=block.g.dtype, device="meta")


kind = "mixing"
strategy = PowerSGD
