"""Linear layers whose weight gradients are computed later than their input gradients (zero-bubble pipelines).

A linear layer's backward pass has two halves: the input gradient, which the previous stage waits for, and the weight
gradient, which is not needed until the update. The second half is deferred as `Weights`.

Source: Qi, Wan, Huang and Lin, "Zero Bubble Pipeline Parallelism", ICLR 2024.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from shoal.devices.torch_private import saved_tensor_hooks


@dataclass(frozen=True, slots=True)
class Weights:
    """What one linear layer's weight gradient needs: its input [..., in] and output gradient [..., out]."""

    x: Tensor
    grad: Tensor
    weight: Tensor
    bias: Tensor | None

    def add(self) -> None:
        """Compute the gradients and let autograd add them to the parameters, hooks included."""
        x = self.x.reshape(-1, self.x.shape[-1])
        grad = self.grad.reshape(-1, self.grad.shape[-1])
        roots = []
        gradients = []
        if self.weight.requires_grad:
            roots.append(self.weight.view_as(self.weight))
            gradients.append((grad.t() @ x).to(self.weight.dtype))
        if self.bias is not None and self.bias.requires_grad:
            roots.append(self.bias.view_as(self.bias))
            gradients.append(grad.sum(0).to(self.bias.dtype))
        if roots:
            torch.autograd.backward(roots, gradients)


def linear(x: Tensor, weight: Tensor, bias: Tensor | None, later: list[Weights]) -> Tensor:
    """``F.linear(x, weight, bias)``; its backward pass appends to `later` instead of computing weight gradients."""
    if not torch.is_grad_enabled():
        return F.linear(x, weight, bias)
    return _Linear.apply(x, weight, bias, (weight, bias), later)  # type: ignore[no-any-return]


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None, owners: Any, later: list[Weights]) -> Tensor:
        out = F.linear(x, weight, bias)
        ctx.save_for_backward(x, weight)
        ctx.owners = owners
        ctx.later = later
        return out

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        (grad,) = gradients
        x, weight = ctx.saved_tensors
        grad = grad.to(weight.dtype) if grad.dtype != weight.dtype else grad
        # Detach: the history holds this node, which holds `later`, and that reference cycle would never be freed.
        ctx.later.append(Weights(x.detach().to(weight.dtype), grad.detach(), *ctx.owners))
        input_gradient = (grad @ weight).to(x.dtype) if ctx.needs_input_grad[0] else None
        return input_gradient, None, None, None, None


class Deferring(TorchFunctionMode):
    """For eager code: while it is entered, ``F.linear`` with a trainable weight is `linear`.

    Not inside ``torch.utils.checkpoint``, whose recomputation must call what the forward pass called.
    """

    def __init__(self, later: list[Weights]) -> None:
        super().__init__()
        self._later = later
        self._hooks = saved_tensor_hooks()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is F.linear and not kwargs and saved_tensor_hooks() == self._hooks:
            x = args[0]
            weight = args[1]
            bias = args[2] if len(args) > 2 else None
            if weight.requires_grad and weight.ndim == 2 and weight.is_leaf and (bias is None or bias.is_leaf):
                return linear(x, weight, bias, self._later)
        return func(*args, **(kwargs or {}))
