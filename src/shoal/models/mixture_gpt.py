"""The small GPT with a mixture-of-experts layer in place of each feed-forward network.

It trains like any other model. With ``plan.name = "experts"`` its experts are distributed over machines
(`shoal.systems.learning_at_home`).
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
        grid, chosen, beam: as for `Mixture`.
        hidden: hidden size of an expert; None means 4·`width`.
        vocab, sequence, layers, width, heads, dropout: as for `GPT`.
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
        self._initialise(layers)

    def walk(self, ids: Tensor, position_ids: Tensor | None = None) -> Walk:
        """The forward pass as a generator; see `shoal.models.mixture`."""
        self._check_length(ids)
        x = self.dropout(self.embed(ids))  # [B, T, D]
        rope = rotations(ids.shape[1], self.head_width, like=x)
        mask = () if position_ids is None else (own_past(position_ids),)
        for block in self.blocks:
            assert isinstance(block, Block)
            x = x + block.dropout(block.attend(block.attend_norm(x), rope, *mask))
            mixed, x = yield block.feed, block.feed_norm(x), x
            x = x + block.dropout(mixed)
        return F.linear(self.norm(x), self.embed.weight)  # [B, T, V]

    def forward(self, ids: Tensor, position_ids: Tensor | None = None) -> Tensor:
        return alone(self.walk(ids, position_ids))
