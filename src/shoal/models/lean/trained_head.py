"""The summed cross entropy of a trained output head, whose gradients are computed together with the loss.

The logits of a few positions at a time are made once, where `shoal.models.lean.head` makes them in both passes. In
exchange, the gradient of the head is held from the forward to the backward pass.

Source: Hsu et al., "Liger Kernel: Efficient Triton Kernels for LLM Training", arXiv 2410.10989.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from shoal.models.frozen.stored import compute_dtype, tile_elements


def cross_entropy(hidden: Tensor, weight: Tensor, targets: Tensor, ignore: int) -> Tensor:
    """The sum over all `targets` [rows] that are not `ignore`, for the logits ``hidden @ weight.T``."""
    return _CrossEntropy.apply(hidden, weight, targets, ignore)  # type: ignore[return-value]


def _parts(x: Tensor, weight: Tensor) -> int:
    """The number of equal parts of the rows. Adding to the head's gradient must not take longer than the products, so
    a part's logits may take as many bytes as that gradient."""
    rows = max(tile_elements(x) // len(weight), weight.shape[1] * max(1, 4 // x.itemsize))
    return max(1, -(-len(x) // rows))


def _logits_gradient(logits: Tensor, columns: Tensor, chosen: Tensor) -> Tensor:
    """The gradient of the loss, in the dtype of `logits`, which it may overwrite. `chosen` receives the probabilities
    of the `columns`. Those of all words exist for only one tile at a time."""
    rows = max(1, tile_elements(logits) // logits.shape[1])
    if logits.dtype == chosen.dtype or len(logits) <= rows:
        return _wide_gradient(logits, columns, chosen).to(logits.dtype)
    for tile, *others in zip(logits.split(rows), columns.split(rows), chosen.split(rows), strict=True):
        tile.copy_(_wide_gradient(tile, *others))
    return logits


def _wide_gradient(logits: Tensor, columns: Tensor, chosen: Tensor) -> Tensor:
    probabilities = logits.softmax(-1, dtype=chosen.dtype)
    chosen.copy_(probabilities.gather(1, columns))
    if logits.is_cpu and logits.dtype == torch.float32:
        torch.threshold_(probabilities, 1e-20, 0.0)  # subnormal numbers are slow
    return probabilities.scatter_(1, columns, chosen - 1)


class _CrossEntropy(torch.autograd.Function):
    shoal_exact = True

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, targets: Tensor, ignore: int) -> Tensor:
        x = hidden.to(compute_dtype(hidden))
        head = weight.to(x.dtype)
        wide = torch.promote_types(x.dtype, torch.float32)
        counted = (targets != ignore)[:, None]
        columns = targets[:, None] * counted
        chosen = x.new_empty((len(x), 1), dtype=wide)
        dx = torch.empty_like(x)
        dweight = torch.zeros_like(weight, dtype=wide)
        parts = (t.chunk(_parts(x, weight)) for t in (x, x * counted, columns, chosen, dx))
        for rows, counted_rows, column, chosen_part, dx_part in zip(*parts, strict=True):
            dz = _logits_gradient(rows @ head.T, column, chosen_part)
            dx_part.copy_(dz @ head)
            dweight.add_(dz.T @ counted_rows)
            del dz
        ctx.save_for_backward(dx.mul_(counted), dweight)
        return chosen.clamp_(min=torch.finfo(wide).tiny).log_().mul_(counted).sum().neg()

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        dx, dweight = ctx.saved_tensors
        return dx.to(dweight.dtype) * gradients[0], dweight.mul_(gradients[0]), None, None
