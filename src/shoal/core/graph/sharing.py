"""What the parts of a region compute where torch has no operator for it, and what joins them.

A part draws the random numbers of the whole operator and takes its own, so that a dropout mask does not depend on the
cut.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from shoal.core.graph.cuts import Cut
from shoal.core.graph.opaque import Opaque


class Piece(NamedTuple):
    """Units `first` to `end` of `units`."""

    units: int
    first: int
    end: int

    def of(self, x: Tensor, cut: Cut) -> Tensor:
        """The part of a whole `x` that is `cut` so."""
        apart = x.unflatten(cut.dim, (cut.outer, self.units, cut.inner))
        return apart.narrow(cut.dim + 1, self.first, self.end - self.first).flatten(cut.dim, cut.dim + 2)


def piece(x: Tensor, which: Piece, cut: Cut) -> Tensor:
    return which.of(x, cut)


def add(*parts: Tensor) -> Tensor:
    """Their sum, in their order."""
    total = parts[0].clone() if len(parts) == 1 else parts[0] + parts[1]
    for part in parts[2:]:
        total = total + part
    return total


def beside(cut: Cut, *parts: Tensor) -> Tensor:
    """The whole value, of parts that are `cut` so."""
    if cut.outer == 1:
        return torch.cat(parts, cut.dim)
    apart = [part.unflatten(cut.dim, (cut.outer, -1)) for part in parts]
    return torch.cat(apart, cut.dim + 1).flatten(cut.dim, cut.dim + 1)


def rows(table: Tensor, ids: Tensor, first: int, padding: int) -> Tensor:
    """What `table`, which begins with row `first` of a larger one, has for `ids`, and 0 for all others."""
    own = (ids >= first) & (ids < first + len(table))
    padding = padding - first if first <= padding < first + len(table) else -1
    found = torch.embedding(table, torch.where(own, ids - first, 0), padding)
    return found.masked_fill(~own[..., None], 0.0)


def loss_share(logits: Tensor, targets: Tensor, first: int) -> Tensor:
    """What the logits [N, classes] of a part, from class `first` on, say of targets [N]: the logarithm of their summed
    exponentials, and the target's own logit, or 0 if another part has it. [N, 2]"""
    logits = logits.float() if logits.dtype.itemsize < 4 else logits
    own = (targets >= first) & (targets < first + logits.shape[1])
    picked = logits.gather(1, torch.where(own, targets - first, 0)[:, None])[:, 0]
    return torch.stack((logits.logsumexp(1), picked.masked_fill(~own, 0.0)), 1)


def loss(targets: Tensor, ignored: int, *shares: Tensor) -> Tensor:
    """The summed cross entropy, of what `loss_share` gave for each part."""
    both = torch.stack(shares)
    each = both[..., 0].logsumexp(0) - both[..., 1].sum(0)
    return each.masked_fill(targets == ignored, 0.0).sum()


class Dropout(Opaque):
    """Of a part: (x, p).

    Args:
        seeded: the name of the whole operator.
    """

    def __init__(self, seeded: str, which: Piece, cut: Cut) -> None:
        super().__init__("dropout")
        self.seeded, self._which, self._cut = seeded, which, cut

    def __call__(self, *args: Any, training: bool = True) -> Any:
        x, p, *_ = args
        return x * _kept(x, x.shape, p, self._which, self._cut) if training else x


class Attention(Opaque):
    """``scaled_dot_product_attention`` of some heads, with dropout."""

    def __init__(self, seeded: str, which: Piece, cut: Cut, scale: float | None) -> None:
        super().__init__("scaled_dot_product_attention")
        self.seeded, self._which, self._cut, self._scale = seeded, which, cut, scale

    def __call__(self, *args: Any, training: bool = True) -> Any:
        q, k, v, mask, p, causal = args
        if not training:
            return F.scaled_dot_product_attention(q, k, v, mask, 0.0, causal, scale=self._scale)
        scale = q.shape[-1] ** -0.5 if self._scale is None else self._scale
        scores = q @ k.transpose(-1, -2) * scale
        if causal:
            mask = torch.ones(scores.shape[-2:], dtype=torch.bool, device=q.device).tril()
        if mask is not None:
            scores = scores.masked_fill(~mask, -torch.inf) if mask.dtype == torch.bool else scores + mask
        weights = torch.ops.aten._safe_softmax.default(scores, -1)  # a row that sees nothing is 0, as in torch's own
        return weights * _kept(weights, weights.shape, p, self._which, self._cut) @ v


def _kept(like: Tensor, shape: tuple[int, ...], p: float, which: Piece, cut: Cut) -> Tensor:
    """What a dropout multiplies a part of this shape with."""
    whole = list(shape)
    whole[cut.dim] = cut.outer * which.units * cut.inner
    return which.of(F.dropout(like.new_ones(whole), p), cut)
