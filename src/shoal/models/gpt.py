"""A small GPT: a minimal decoder-only transformer.

    tokens [B, T] → embedding → `layers` × (attention, feed-forward) → norm → logits [B, T, V]

Pre-norm residual blocks (Radford et al. 2019), output weights tied to the embedding (Press & Wolf 2017), no biases.
The components were chosen by the held-out loss, in nats per byte, of a model with about a million parameters after 300
steps of 2,048 bytes of Python code:

* positions: rotary (Su et al. 2021, arXiv 2104.09864) 1.86, learned 2.08;
* feed-forward: squared ReLU (So et al. 2021, arXiv 2109.08668) 1.72, SwiGLU equal with one more matrix, GELU 1.86;
* shape: 3 layers of width 160 reach 1.68; 5 layers of width 128 reach 1.71, at 0.85 times the throughput.

Shapes in comments: B samples, T positions, D width, H heads, V vocabulary.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from shoal.utils import limits


class Decoder(nn.Module):
    """Validation and weight initialisation shared by `GPT` and its variants. Arguments are as for `GPT`."""

    def __init__(self, vocab: int, sequence: int, layers: int, width: int, heads: int, dropout: float) -> None:
        super().__init__()
        if min(vocab, sequence, layers, width, heads) < 1 or not 0 <= dropout < 1:
            raise ValueError("sizes must be at least 1 and dropout in [0, 1)")
        if layers > limits.LAYERS or width > limits.WIDTH:
            raise ValueError(f"the limits are {limits.LAYERS:,} layers and a width of {limits.WIDTH:,}")
        if width % (2 * heads):
            raise ValueError(f"width {width} must be a multiple of 2 x heads = {2 * heads}, for rotary positions")
        self.sequence, self.head_width = sequence, width // heads

    @staticmethod
    def _check_ranks(width: int, **ranks: int) -> None:
        for name, rank in ranks.items():
            if not 1 <= rank <= width:
                raise ValueError(f"{name} {rank} must be from 1 to width {width}")

    def _check_length(self, ids: Tensor) -> None:
        if ids.shape[1] > self.sequence:
            raise ValueError(f"a window of {ids.shape[1]} tokens in a model built for {self.sequence}")

    def _initialise(self, layers: int) -> None:
        """Normal with standard deviation 0.02, divided by √(2·layers) for projections into the residual stream."""
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                residual = name.endswith((".out.weight", ".down.weight"))
                nn.init.normal_(parameter, std=0.02 / (2 * layers) ** 0.5 if residual else 0.02)


class GPT(Decoder):
    """Maps token ids, int64 [B, T] with T ≤ `sequence`, to logits [B, T, `vocab`].

    With ``position_ids`` [B, T] a sequence packs several samples: each starts at 0 and attends only to itself.

    It has vocab·width + layers·(12·width² + 2·width) + width parameters.

    Args:
        vocab: number of token ids.
        sequence: maximum sequence length.
        layers: number of blocks.
        width: size of the residual stream; an even multiple of `heads`.
        heads: attention heads.
        dropout: dropout probability of embeddings, attention weights and residual branches.
        tied: tie the output head to the embedding; untied, it adds vocab·width parameters.

    Raises:
        ValueError: the sizes are inconsistent.
    """

    def __init__(
        self,
        vocab: int = 256,
        sequence: int = 128,
        layers: int = 4,
        width: int = 128,
        heads: int = 4,
        dropout: float = 0.0,
        tied: bool = True,
    ) -> None:
        super().__init__(vocab, sequence, layers, width, heads, dropout)
        self.embed = nn.Embedding(vocab, width)
        self.dropout = nn.Dropout(dropout)
        self.blocks = nn.ModuleList(Block(width, heads, dropout) for _ in range(layers))
        self.norm = nn.LayerNorm(width, bias=False)
        self.head = None if tied else nn.Linear(width, vocab, bias=False)
        self._initialise(layers)

    def forward(self, ids: Tensor, position_ids: Tensor | None = None) -> Tensor:
        self._check_length(ids)
        x = self.dropout(self.embed(ids))  # [B, T, D]
        rope = rotations(ids.shape[1], self.head_width, like=x)
        mask = () if position_ids is None else (own_past(position_ids),)
        for block in self.blocks:
            x = block(x, rope, *mask)
        output = self.embed if self.head is None else self.head
        return F.linear(self.norm(x), output.weight)  # [B, T, V]


class Block(nn.Module):
    """x + attention(norm x), then x + feed-forward(norm x)."""

    def __init__(self, width: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.attend_norm = nn.LayerNorm(width, bias=False)
        self.attend = Attention(width, heads, dropout)
        self.feed_norm = nn.LayerNorm(width, bias=False)
        self.feed: nn.Module = FeedForward(width)
        self.dropout = nn.Dropout(dropout)

    def forward(self, x: Tensor, rope: tuple[Tensor, Tensor], mask: Tensor | None = None) -> Tensor:
        x = x + self.dropout(self.attend(self.attend_norm(x), rope, mask))
        return x + self.dropout(self.feed(self.feed_norm(x)))


class Attention(nn.Module):
    """Causal self-attention, optionally with an explicit mask (`own_past`)."""

    def __init__(self, width: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.heads, self.dropout = heads, dropout
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)

    def forward(self, x: Tensor, rope: tuple[Tensor, Tensor], mask: Tensor | None = None) -> Tensor:
        B, T, D = x.shape
        q, k, v = self.qkv(x).view(B, T, 3, self.heads, D // self.heads).permute(2, 0, 3, 1, 4)  # each [B, H, T, D/H]
        dropout = self.dropout if self.training else 0.0
        y = F.scaled_dot_product_attention(
            turn(q, rope), turn(k, rope), v, attn_mask=mask, dropout_p=dropout, is_causal=mask is None
        )
        return self.out(y.transpose(1, 2).reshape(B, T, D))


class FeedForward(nn.Module):
    """An MLP with a squared ReLU. `hidden` defaults to 4·`width`."""

    def __init__(self, width: int, hidden: int | None = None) -> None:
        super().__init__()
        self.up = nn.Linear(width, hidden or 4 * width, bias=False)
        self.down = nn.Linear(hidden or 4 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        h = F.relu(self.up(x))
        return self.down(h * h)


def rotations(length: int, head_width: int, *, like: Tensor) -> tuple[Tensor, Tensor]:
    """Cosines and sines [length, head_width / 2] of the rotary position embedding.

    Pair i of position t rotates by t · 10000^(−2i / head_width), so that q·k depends only on relative position. They
    are recomputed at every call: this is cheap, works for any length, and leaves no buffers to move, average or build
    on the meta device.
    """
    dtype = torch.promote_types(like.dtype, torch.float32)
    frequency = 10_000.0 ** (-torch.arange(0, head_width, 2, device=like.device, dtype=dtype) / head_width)
    angle = torch.outer(torch.arange(length, device=like.device, dtype=dtype), frequency)
    return angle.cos(), angle.sin()


def own_past(position_ids: Tensor) -> Tensor:
    """The attention mask of packed samples, bool [B, 1, T, T]: causal within each sample.

    Rotary positions are relative, so they need no reset between samples.
    """
    sample = (position_ids == 0).cumsum(1)
    place = torch.arange(position_ids.shape[1], device=position_ids.device)
    return ((sample[:, :, None] == sample[:, None, :]) & (place[:, None] >= place))[:, None]


def turn(x: Tensor, rope: tuple[Tensor, Tensor]) -> Tensor:
    """Rotate the pairs (i, i + half) of the last dimension of x [B, H, T, D/H]."""
    cos, sin = rope
    a, b = x.chunk(2, dim=-1)
    return torch.cat((a * cos - b * sin, a * sin + b * cos), dim=-1).to(x.dtype)
