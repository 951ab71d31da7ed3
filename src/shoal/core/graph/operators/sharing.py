"""Operators for the parts of a tensor-parallel region that torch lacks, and the operators that join the parts.

A part draws the whole operator's random numbers and takes its own slice, so a dropout mask does not depend on the cut.
The exception is attention on a GPU, whose fused kernel draws differently.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from shoal.core.graph.operators.cuts import Cut
from shoal.core.graph.operators.opaque import Opaque
from shoal.devices.torch_private import SAFE_SOFTMAX


class Piece(NamedTuple):
    """Units `first` to `end` of `units`."""

    units: int
    first: int
    end: int

    def of(self, x: Tensor, cut: Cut) -> Tensor:
        """This piece of a whole `x` with the given `cut`."""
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
    """Concatenate parts with the given `cut` into the whole tensor."""
    if cut.outer == 1:
        return torch.cat(parts, cut.dim)
    apart = [part.unflatten(cut.dim, (cut.outer, -1)) for part in parts]
    return torch.cat(apart, cut.dim + 1).flatten(cut.dim, cut.dim + 1)


def rows(table: Tensor, ids: Tensor, first: int, padding: int) -> Tensor:
    """Look up `ids` in `table`, the rows of a larger one from `first` on; zeros for ids outside it."""
    own = (ids >= first) & (ids < first + len(table))
    padding = padding - first if first <= padding < first + len(table) else -1
    embedded = torch.embedding(table, torch.where(own, ids - first, 0), padding)
    return embedded.masked_fill(~own[..., None], 0.0)


def loss_share(logits: Tensor, targets: Tensor, first: int) -> Tensor:
    """For a part's logits [N, classes], from class `first` on, and targets [N]: the log-sum-exp of the logits, and the
    target's logit or 0 if another part has it. [N, 2]"""
    logits = logits.float() if logits.dtype.itemsize < 4 else logits
    own = (targets >= first) & (targets < first + logits.shape[1])
    picked = logits.gather(1, torch.where(own, targets - first, 0)[:, None])[:, 0]
    return torch.stack((logits.logsumexp(1), picked.masked_fill(~own, 0.0)), 1)


def loss(targets: Tensor, ignored: int, *shares: Tensor) -> Tensor:
    """The summed cross entropy, from each part's `loss_share`."""
    both = torch.stack(shares)
    each = both[..., 0].logsumexp(0) - both[..., 1].sum(0)
    return each.masked_fill(targets == ignored, 0.0).sum()


class Dropout(Opaque):
    """Dropout of one part, called with (x, p).

    Args:
        seeded: the name of the whole operator.
    """

    def __init__(self, seeded: str, which: Piece, cut: Cut) -> None:
        super().__init__("dropout")
        self.seeded = seeded
        self._which = which
        self._cut = cut

    def __call__(self, *args: Any, training: bool = True) -> Any:
        x, p, *_ = args
        return x * _kept(x, x.shape, p, self._which, self._cut) if training else x


class Attention(Opaque):
    """``scaled_dot_product_attention`` of some heads, with dropout."""

    def __init__(self, seeded: str, which: Piece, cut: Cut, scale: float | None) -> None:
        super().__init__("scaled_dot_product_attention")
        self.seeded = seeded
        self._which = which
        self._cut = cut
        self._scale = scale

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
        weights = SAFE_SOFTMAX(scores, -1)  # a fully masked row is 0, as in torch's kernel
        return weights * _kept(weights, weights.shape, p, self._which, self._cut) @ v


def _kept(like: Tensor, shape: tuple[int, ...], p: float, which: Piece, cut: Cut) -> Tensor:
    """The scaled dropout mask for a part of this shape."""
    whole = list(shape)
    whole[cut.dim] = cut.outer * which.units * cut.inner
    return which.of(F.dropout(like.new_ones(whole), p), cut)
