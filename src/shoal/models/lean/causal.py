"""Causal attention within short segments on a CPU.

torch's kernel skips masked scores only in steps of 512 keys. This one takes a few queries at a time with the keys up to
them, and all query heads that share a key head in one product. It saves neither scores nor its output. Inputs in
bfloat16 are saved as they are and computed in float32, which is faster than torch's bfloat16 kernel.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import Tensor

from shoal.devices.torch_private import SOFTMAX_BACKWARD, is_fake
from shoal.tensors import placeholders

LONGEST = 1024
"""Maximum segment length. Beyond it the scores do not fit the cache, and torch's kernel is as fast."""
_QUERIES = 96


def attend(query: Tensor, key: Tensor, value: Tensor, lengths: Sequence[int], scale: float) -> Tensor:
    """Attend within segments of `lengths`: [batch, heads, tokens, width] → [batch, tokens, heads, width]."""
    return _Causal.apply(query, key, value, lengths, scale)  # type: ignore[return-value]


class _Causal(torch.autograd.Function):
    shoal_exact = True

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor, lengths: Sequence[int], scale: float) -> Tensor:
        heads = key.shape[1]
        q = _grouped(query, heads)
        k = _grouped(key, heads)
        v = _grouped(value, heads)
        ctx.save_for_backward(q, k, v)
        q = q.float()
        k = k.float() * scale
        v = v.float()
        ctx.lengths, ctx.scale, ctx.batch = lengths, scale, len(query)
        y = q.new_empty((*q.shape[:2], v.shape[-1]))
        with torch.autocast("cpu", enabled=False):
            for rows, keys, weights in _weights(q, k, lengths):
                y[:, rows] = weights @ v[:, keys]
        return _ungrouped(y.to(query.dtype), ctx.batch, k.shape[1]).contiguous()  # models take views of it

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        q, k, v = (saved.float() for saved in ctx.saved_tensors)
        k = k * ctx.scale
        dy = _grouped(gradients[0].transpose(1, 2), len(k)).float()
        dq, dk, dv = q.new_empty(q.shape), torch.zeros_like(k), torch.zeros_like(v)
        with torch.autocast("cpu", enabled=False):
            for rows, keys, weights in _weights(q, k, ctx.lengths):
                dv[:, keys].add_(weights.mT @ dy[:, rows])
                scores = SOFTMAX_BACKWARD(dy[:, rows] @ v[:, keys].mT, weights, -1, weights.dtype)
                dq[:, rows] = scores @ k[:, keys]
                dk[:, keys].add_(scores.mT @ q[:, rows])
        grouped = (dq, dk.mul_(ctx.scale), dv)
        return *(_ungrouped(t, ctx.batch, k.shape[1]).transpose(1, 2) for t in grouped), None, None


def _weights(q: Tensor, k: Tensor, lengths: Sequence[int]) -> Iterator[tuple[slice, slice, Tensor]]:
    """Rows of `q`, the keys that they see, and their attention weights."""
    group, blocks, times = q.shape[1] // k.shape[1], [*_blocks(lengths)], 1.0
    future = q.new_full((_QUERIES, _QUERIES), -torch.inf).triu_(1).repeat_interleave(group, 0)
    if is_fake(q):  # operators on fake tensors are slow, and the two largest blocks show the peak memory
        scores_of = {(start, first, stop): (stop - first) * (stop - start) for start, first, stop in blocks}
        blocks = sorted(blocks, key=scores_of.__getitem__)[-2:]
        times = sum(scores_of.values()) / sum(scores_of[block] for block in blocks)
    for start, first, stop in blocks:
        with placeholders.counted(times):
            rows, keys = slice(first * group, stop * group), slice(start, stop)
            scores = q[:, rows] @ k[:, keys].mT
            scores[:, :, first - start :].add_(future[: (stop - first) * group, : stop - first])
            yield rows, keys, torch.threshold_(scores.softmax(-1), 1e-20, 0.0)  # subnormal numbers are slow


def _blocks(lengths: Sequence[int]) -> Iterator[tuple[int, int, int]]:
    """For each block of queries: the start of its segment, its first position, and its end."""
    for start, end in pairwise(accumulate(lengths, initial=0)):
        for first in range(start, end, _QUERIES):
            yield start, first, min(first + _QUERIES, end)


def _grouped(x: Tensor, heads: int) -> Tensor:
    """[batch, heads · group, tokens, width] → [heads, batch · tokens · group, width]."""
    return x.unflatten(1, (heads, -1)).permute(1, 0, 3, 2, 4).reshape(heads, -1, x.shape[-1])


def _ungrouped(x: Tensor, batch: int, tokens: int) -> Tensor:
    """[heads, tokens · group, width] → [batch, tokens / batch, heads · group, width]."""
    return x.unflatten(1, (tokens, -1)).transpose(0, 1).reshape(batch, tokens // batch, -1, x.shape[-1])
