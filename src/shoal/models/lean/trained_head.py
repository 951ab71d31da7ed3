"""The summed cross entropy of a trained output head, whose gradients are computed together with the loss.

The logits of a few positions at a time are made once, where `shoal.models.lean.head` makes them in both passes. In
exchange, the gradient of the head is held from the forward to the backward pass.

Source: Hsu et al., "Liger Kernel: Efficient Triton Kernels for LLM Training", arXiv 2410.10989.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from shoal.models.stored import compute_dtype, tile_elements


def cross_entropy(hidden: Tensor, weight: Tensor, targets: Tensor, ignore: int) -> Tensor:
    """The sum over all `targets` [rows] that are not `ignore`, for the logits ``hidden @ weight.T``."""
    return _CrossEntropy.apply(hidden, weight, targets, ignore)  # type: ignore[return-value]


def _parts(x: Tensor, weight: Tensor) -> int:
    """The number of equal parts of the rows. Adding to the head's gradient must not take longer than the products, so
    a part's logits may be as large as the head."""
    rows = max(tile_elements(x) // len(weight), weight.shape[1])
    return max(1, -(-len(x) // rows))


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
            dz = (rows @ head.T).softmax(-1, dtype=wide)
            chosen_part.copy_(dz.gather(1, column))
            if dz.is_cpu and x.dtype == torch.float32:
                torch.threshold_(dz, 1e-20, 0.0)  # subnormal numbers are slow
            dz = dz.scatter_(1, column, chosen_part - 1).to(x.dtype)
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
