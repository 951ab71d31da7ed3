"""The small GPT with many feed-forward networks in every block, of which each token goes through a few.

It trains like any other model; with ``plan.name = "experts"`` its experts live on many machines
(`shoal.runtime.experts`).
"""

from __future__ import annotations

from collections.abc import Sequence

import torch.nn.functional as F
from torch import Tensor

from shoal.models.gpt import GPT, Block, FeedForward, own_past, rotations
from shoal.models.mixture import Mixture, Walk, alone


class MixtureGPT(GPT):
    """Maps token ids, int64 [B, T], to logits [B, T, `vocab`].

    Args:
        grid: of the experts in a block: their number is the product.
        chosen: experts that a token goes through.
        hidden: how wide an expert is inside; None: four times `width`.
        beam: as of `Mixture`.
        gpt: as of `GPT`.
    """

    def __init__(
        self,
        vocab: int = 256,
        sequence: int = 128,
        layers: int = 4,
        width: int = 128,
        heads: int = 4,
        dropout: float = 0.0,
        grid: Sequence[int] = (4, 4),
        chosen: int = 2,
        hidden: int | None = None,
        beam: int | None = None,
    ) -> None:
        super().__init__(vocab, sequence, layers, width, heads, dropout)
        for block in self.blocks:
            assert isinstance(block, Block)
            block.feed = Mixture(width, lambda: FeedForward(width, hidden), grid=grid, chosen=chosen, beam=beam)
        self._initialise()

    def walk(self, ids: Tensor, position_ids: Tensor | None = None) -> Walk:
        """The way of a batch; see `shoal.models.mixture`."""
        self._check(ids)
        x = self.dropout(self.embed(ids))  # [B, T, D]
        turns = rotations(ids.shape[1], self.head_width, like=x)
        seen = () if position_ids is None else (own_past(position_ids),)
        for block in self.blocks:
            assert isinstance(block, Block)
            x = x + block.dropout(block.attend(block.attend_norm(x), turns, *seen))
            mixed, x = yield block.feed, block.feed_norm(x), x
            x = x + block.dropout(mixed)
        return F.linear(self.norm(x), self.embed.weight)  # [B, T, V]

    def forward(self, ids: Tensor, position_ids: Tensor | None = None) -> Tensor:
        return alone(self.walk(ids, position_ids))
