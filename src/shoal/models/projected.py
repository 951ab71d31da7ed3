"""A GPT with learned low-rank projections at its stage boundaries (cuts), where only `rank` numbers per token are sent.

    z = (x − S[id] P) A        before a cut: x is the residual stream [B, T, D], z is [B, T, `rank`]
    x′ = z Aᵀ + S′[id] P′      after it

Each cut learns its own A, with orthonormal columns. Components outside its span are lost, except those that depend only
on the token: small embedding tables S and S′, one per side, with a fixed P, restore these. A is the Q factor of a
trained matrix, so it stays orthonormal under any optimizer. That matrix is scaled by 10, so A rotates at a tenth of the
learning rate. It belongs to the stage before the cut, which sends it to the next stage once per step.

Source: "Learned Subspace Compression for Communication-Efficient Pipeline Parallelism" (MAPL), arXiv 2606.05484, whose
A moves along the tangent instead.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from shoal.models.gpt import GPT, own_past, rotations

SLOWER = 10.0
"""Factor by which A's effective learning rate is lower than that of other matrices."""


class ProjectedGPT(GPT):
    """A `GPT` with untied embeddings and low-rank cuts.

    Args:
        rank: numbers per token that cross a cut, at most `width`.
        cuts: number of evenly spaced cuts, less than `layers`.
        table: width of S and S′.
        vocab, sequence, layers, width, heads, dropout: as for `GPT`.

    Raises:
        ValueError: the sizes are inconsistent.
    """

    def __init__(
        self,
        rank: int = 16,
        cuts: int = 3,
        table: int = 8,
        vocab: int = 256,
        sequence: int = 128,
        layers: int = 4,
        width: int = 128,
        heads: int = 4,
        dropout: float = 0.0,
    ) -> None:
        super().__init__(vocab, sequence, layers, width, heads, dropout, tied=False)
        self._check_ranks(width, rank=rank, table=table)
        if not 1 <= cuts < layers:
            raise ValueError(f"cuts must be from 1 to {layers - 1}, between {layers} blocks")
        self.after = tuple((k + 1) * layers // (cuts + 1) - 1 for k in range(cuts))
        self.narrow = nn.ModuleList(Narrow(vocab, width, rank, table) for _ in range(cuts))
        self.widen = nn.ModuleList(Widen(vocab, width, table) for _ in range(cuts))

    def forward(self, ids: Tensor, position_ids: Tensor | None = None) -> Tensor:
        self._check_length(ids)
        x = self.dropout(self.embed(ids))
        rope = rotations(ids.shape[1], self.head_width, like=x)
        mask = None if position_ids is None else own_past(position_ids)
        cuts = dict(zip(self.after, zip(self.narrow, self.widen, strict=True), strict=True))
        for k, block in enumerate(self.blocks):
            x = block(x, rope, mask)
            if k in cuts:
                narrow, widen = cuts[k]
                x = widen(narrow(x, ids), ids, narrow.directions)
        return F.linear(self.norm(x), self.head.weight)  # type: ignore[union-attr]


class Narrow(nn.Module):
    """The projection before a cut: maps x [B, T, D] and the ids to z [B, T, `rank`]."""

    def __init__(self, vocab: int, width: int, rank: int, table: int) -> None:
        super().__init__()
        self.anchor = Anchor(vocab, width, table)
        self.directions = nn.Parameter(SLOWER * orthonormal(torch.randn(width, rank)))

    def forward(self, x: Tensor, ids: Tensor) -> Tensor:
        return (x - self.anchor(ids)) @ orthonormal(self.directions)


class Widen(nn.Module):
    """The reconstruction after a cut: maps z and the ids to x′."""

    def __init__(self, vocab: int, width: int, table: int) -> None:
        super().__init__()
        self.anchor = Anchor(vocab, width, table)

    def forward(self, z: Tensor, ids: Tensor, directions: Tensor) -> Tensor:
        return F.linear(z, orthonormal(directions)) + self.anchor(ids)


class Anchor(nn.Module):
    """S[id] P: the part of the residual stream that depends only on the token."""

    def __init__(self, vocab: int, width: int, table: int) -> None:
        super().__init__()
        self.table = nn.Embedding(vocab, table)
        nn.init.zeros_(self.table.weight)
        self.spread: Tensor
        self.register_buffer("spread", orthonormal(torch.randn(width, table)))  # Pᵀ

    def forward(self, ids: Tensor) -> Tensor:
        return F.linear(self.table(ids), self.spread)


def orthonormal(matrix: Tensor) -> Tensor:
    """Orthonormal columns that span those of `matrix`."""
    return torch.linalg.qr(matrix)[0].contiguous()
