"""Buckets around parameters that the user's training loop owns.

Gradients stay where autograd and the loop put them, so ``zero_grad``, clipping, scaling and accumulation work as in a
plain loop. A synchronisation algorithm that exchanges gradients gets a copy.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from shoal.core.state.block import Block

wrapped_parameters = WeakTensorKeyDictionary()
"""Each parameter of an open wrapper → the id of its optimizer. No other wrapper may train it."""

_views: WeakKeyDictionary[Block, tuple[Tensor, list[Tensor]]] = WeakKeyDictionary()


def _gradient_views(block: Block) -> list[Tensor]:
    """Each parameter's part of ``block.g``. Making them in every step would cost a small model 1 % of its time."""
    if block not in _views or _views[block][0] is not block.g:
        _views[block] = block.g, [piece for _, piece in block.pieces(block.g)]
    return _views[block][1]


@torch.no_grad()
def gather(block: Block, weight: float) -> None:
    """Copy the loop's gradients into ``block.g``, times `weight`, and write the weight and the uses into its `wire`.

    A parameter without a gradient counts as unused. With a weight of 0 all do, because a mean over no samples is NaN.
    """
    block.allocate_wire()
    used = [p.grad is not None and weight > 0.0 for p in block.params]
    if not all(used):
        block.g.zero_()
    for p, piece, is_used in zip(block.params, _gradient_views(block), used, strict=True):
        if p.grad is not None and is_used:
            found = p.grad.detach()
            piece.copy_(found.to_dense() if found.is_sparse else found)
    if weight not in (0.0, 1.0):
        block.g.mul_(weight)
    block.count(weight, used)


@torch.no_grad()
def scatter(block: Block, *, sparse: bool) -> None:
    """Set ``p.grad`` to the mean gradient ``g / weight()``, or to None for parameters that no worker used.

    If the local gradient is sparse, the mean is stored sparsely too, as its non-zero rows.

    Args:
        sparse: store it sparsely in any case.
    """
    weight, *uses = block.wire[block.numel :].tolist()
    factor = 1.0 / (weight or 1.0)
    for p, total, use in zip(block.params, _gradient_views(block), uses, strict=True):
        if not use:
            p.grad = None
        elif sparse or (p.grad is not None and p.grad.is_sparse):
            p.grad = (total * factor).to_sparse(1)
        else:
            if p.grad is None or p.grad.grad_fn is not None:
                p.grad = torch.empty_like(p)
            torch.mul(total, factor, out=p.grad)
