"""A GPT for pipelines over slow links: only `rank` numbers per token cross any stage boundary.

    x = T[id] + z Uᵀ      the residual stream [B, T, D]; blocks write only to the span of U's `rank` columns

U (orthonormal) and T are random, fixed and known to every device. The ids, which every device reads, and z
[B, T, `rank`] therefore determine x exactly, and only z and its gradient are sent. The last block and the output head
are ordinary ones.

This restricts the model rather than compressing messages: at low rank it learns less from the same samples.

Source: Ramasinghe et al., "Protocol Models: Scaling Decentralized Training with Communication-Efficient Model
Parallelism", arXiv 2506.01260 (subspace networks), with output projections parameterised as W = U C and C trained.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from shoal.models.gpt import Block, Decoder, own_past, rotations


class SubspaceGPT(Decoder):
    """Maps token ids, int64 [B, T] with T ≤ `sequence`, to logits [B, T, `vocab`]; ``position_ids`` as for `GPT`.

    Args:
        rank: numbers per token that cross a stage boundary, at most `width`.
        vocab, sequence, layers, width, heads, dropout: as for `GPT`; `layers` is at least 2.

    Raises:
        ValueError: the sizes are inconsistent.
    """

    def __init__(
        self,
        rank: int = 8,
        vocab: int = 256,
        sequence: int = 128,
        layers: int = 4,
        width: int = 128,
        heads: int = 4,
        dropout: float = 0.0,
    ) -> None:
        super().__init__(vocab, sequence, layers, width, heads, dropout)
        self._check_ranks(width, rank=rank)
        if layers < 2:
            raise ValueError("layers must be at least 2")
        self.embed = nn.Embedding(vocab, rank)
        self.dropout = nn.Dropout(dropout)
        self.blocks = nn.ModuleList(NarrowBlock(rank, width, heads, dropout) for _ in range(layers - 1))
        self.last = Block(width, heads, dropout)
        self.norm = nn.LayerNorm(width, bias=False)
        self.head = nn.Linear(width, vocab, bias=False)
        self._initialise(layers)
        self.table: Tensor
        self.basis: Tensor
        self.register_buffer("table", 0.02 * torch.randn(vocab, width))  # T
        self.register_buffer("basis", torch.linalg.qr(torch.randn(width, rank))[0].contiguous())  # U

    def forward(self, ids: Tensor, position_ids: Tensor | None = None) -> Tensor:
        self._check_length(ids)
        anchor = F.embedding(ids, self.table)  # [B, T, D]
        z = self.dropout(self.embed(ids))  # [B, T, rank]
        rope = rotations(ids.shape[1], self.head_width, like=anchor)
        mask = None if position_ids is None else own_past(position_ids)
        for block in self.blocks:
            z = block(z, anchor, self.basis, rope, mask)
        x = self.last(anchor + F.linear(z, self.basis), rope, mask)
        return self.head(self.norm(x))


class NarrowBlock(Block):
    """A block that reads the whole residual stream and writes only to the subspace."""

    def __init__(self, rank: int, width: int, heads: int, dropout: float) -> None:
        super().__init__(width, heads, dropout)
        self.attend.out = nn.Linear(width, rank, bias=False)
        self.feed.down = nn.Linear(4 * width, rank, bias=False)

    def forward(  # type: ignore[override]
        self, z: Tensor, anchor: Tensor, basis: Tensor, rope: tuple[Tensor, Tensor], mask: Tensor | None = None
    ) -> Tensor:
        x = anchor + F.linear(z, basis)
        z = z + self.dropout(self.attend(self.attend_norm(x), rope, mask))
        x = anchor + F.linear(z, basis)
        return z + self.dropout(self.feed(self.feed_norm(x)))
