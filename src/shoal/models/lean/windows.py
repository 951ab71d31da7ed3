"""Causal attention within windows of equal length on a CPU, which spends memory to save time.

All windows and heads share each product, in the dtype of the inputs, and the attention weights are saved. Queries are
taken a few at a time with the keys up to them, so most masked scores are never computed.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from shoal.devices.torch_private import SOFTMAX_BACKWARD

LONGEST = 1024
"""Maximum window length. Beyond it the weights would take more memory than all other activations."""
_LEAST_QUERIES = 64
_MOST_PARTS = 4


def attend(query: Tensor, key: Tensor, value: Tensor, scale: float) -> Tensor:
    """The attended values: [batch, heads, tokens, width] → [batch, tokens, heads, width]."""
    if (groups := query.shape[1] // key.shape[1]) > 1:
        key = key.repeat_interleave(groups, 1)
        value = value.repeat_interleave(groups, 1)
    return _Attention.apply(query, key, value, scale)  # type: ignore[return-value]


class _Attention(torch.autograd.Function):
    shoal_exact = True

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor, scale: float) -> Tensor:
        batch, heads, tokens, _ = query.shape
        q = query.flatten(0, 1)
        k = key.flatten(0, 1)
        v = value.flatten(0, 1)
        step = max(_LEAST_QUERIES, -(-tokens // _MOST_PARTS))
        future = q.new_full((step, tokens), -torch.inf).triu_(tokens - step + 1)
        attended = v.new_empty((batch, tokens, heads, v.shape[-1]))
        saved = []
        for stop in range(tokens, 0, -step):
            start = max(0, stop - step)
            mask = future[start - stop :, -stop:]
            weights = torch.baddbmm(mask, q[:, start:stop], k[:, :stop].mT, alpha=scale).softmax(-1)
            if weights.dtype == torch.float32:
                torch.threshold_(weights, 1e-20, 0.0)  # subnormal numbers are slow
            attended[:, start:stop] = torch.bmm(weights, v[:, :stop]).unflatten(0, (batch, heads)).transpose(1, 2)
            saved.append(weights)
        ctx.save_for_backward(q, k, v, *saved)
        ctx.scale = scale
        return attended

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        q, k, v, *saved = ctx.saved_tensors
        batch = len(gradients[0])
        dy = gradients[0].transpose(1, 2).flatten(0, 1)
        dq = torch.empty_like(q)
        dk = None
        dv = None
        for weights in saved:  # the first has all keys
            stop = weights.shape[2]
            rows = slice(stop - weights.shape[1], stop)
            dscores = SOFTMAX_BACKWARD(torch.bmm(dy[:, rows], v[:, :stop].mT), weights, -1, weights.dtype)
            dq[:, rows] = torch.bmm(dscores, k[:, :stop])
            dk = _added(dk, torch.bmm(dscores.mT, q[:, rows]))
            dv = _added(dv, torch.bmm(weights.mT, dy[:, rows]))
        assert dk is not None
        assert dv is not None
        return *(t.unflatten(0, (batch, -1)) for t in (dq.mul_(ctx.scale), dk.mul_(ctx.scale), dv)), None


def _added(total: Tensor | None, part: Tensor) -> Tensor:
    """The sum of `total`, if there is one, and the `part` that belongs to its first tokens."""
    if total is None:
        return part
    total[:, : part.shape[1]].add_(part)
    return total
