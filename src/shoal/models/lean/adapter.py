"""A frozen linear layer and its LoRA branch as one operator: each pass writes one full-size tensor."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.devices.torch_private import current_backward_id
from shoal.models.frozen.stored import Stored, accumulate, compute_dtype, multiply
from shoal.models.lean._common import is_observed, is_plain_linear, weight_of
from shoal.models.lean._derived import Derivation, derivation_of
from shoal.models.swapping import swap


def install(module: Any) -> None:
    """Fuse `module` if it is peft's LoRA layer around a plain linear layer."""
    kind = type(module)
    if (kind.__module__, kind.__name__) == ("peft.tuners.lora.layer", "Linear") and is_plain_linear(module.base_layer):
        swap(module, _Fused)


class _Fused(nn.Module):
    def forward(self: Any, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        name = None if args or kwargs or torch.compiler.is_exporting() else _only_adapter(self)
        if name is None or (self.disable_adapters and torch.is_grad_enabled()):
            return super().forward(x, *args, **kwargs)
        if self.disable_adapters:  # rounds as the adapted layer does, because DPO subtracts one result from the other
            y, bias = multiply(x.to(compute_dtype(x)), weight_of(self.base_layer).T), self.base_layer.bias
            return y if bias is None else y.add_(bias.to(y.dtype))
        base = self.base_layer
        a = self.lora_A[name].weight
        b = self.lora_B[name].weight
        dropped = self.lora_dropout[name](x)
        branch = None if dropped is x else dropped
        read = derivation_of(dropped)
        if branch is None and read.cast is not None and read.cast.dtype == compute_dtype(x):
            x = read.cast
        inputs = (x, branch, a, b, weight_of(base), base.bias, self.scaling[name], read)
        if not _is_recomputing():
            return _Adapted.apply(*inputs, None)  # type: ignore[return-value]
        deferred: list[Callable[[], Tensor]] = []
        placeholder = _Adapted.apply(*inputs, deferred)
        return _DeferredOutput.apply(placeholder, deferred.pop())  # type: ignore[return-value]


def _is_recomputing() -> bool:
    return not torch.compiler.is_compiling() and current_backward_id() != -1


def _only_adapter(layer: Any) -> str | None:
    """The adapter's name, if the layer has exactly one ordinary adapter, which may be off, on frozen weights."""
    names, base = layer.active_adapters, layer.base_layer
    if len(names) != 1 or layer.merged or layer.lora_variant or names[0] not in layer.lora_A:
        return None
    a, b = layer.lora_A[names[0]], layer.lora_B[names[0]]
    trained = base.weight.requires_grad or (base.bias is not None and base.bias.requires_grad)
    ordinary = type(a) is type(b) is nn.Linear and b.bias is None and is_plain_linear(base)
    return names[0] if ordinary and not trained and not is_observed(base, a, b) else None


class _Adapted(torch.autograd.Function):
    """x·Wᵀ + bias + scaling · branch·Aᵀ·Bᵀ, where `branch` is x after dropout, or None for x itself.

    `read` derives that operand again for the gradient of A. Given a list as `deferred`, it returns a placeholder and
    appends the function that computes the output; see `_DeferredOutput`.
    """

    shoal_exact = True

    @staticmethod
    def forward(
        ctx: Any,
        x: Tensor,
        branch: Tensor | None,
        a: Tensor,
        b: Tensor,
        weight: Stored,
        bias: Tensor | None,
        scaling: float,
        read: Derivation,
        deferred: list[Callable[[], Tensor]] | None,
    ) -> Tensor:
        dtype = compute_dtype(x)
        cast = x.to(dtype)
        low = (cast if branch is None else branch.to(dtype)).reshape(-1, x.shape[-1]) @ a.to(dtype).T
        ctx.layout = {"size": weight.size, "flipped": weight.flipped}
        ctx.scaling = scaling
        ctx.dropped = branch is not None
        ctx.shape = x.shape
        ctx.make = read.make
        operand = (read.columns, *read.sources) if ctx.needs_input_grad[2] else (None,)
        ctx.save_for_backward(a, b, low, weight.data, weight.scale, weight.levels, *operand)
        if deferred is None:
            return _output(cast, weight, bias, low, b, scaling)
        deferred.append(partial(_output, cast, weight, bias, low, b, scaling))
        return cast.new_empty(()).expand(*x.shape[:-1], len(b))

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        a, b, low, data, scale, levels, columns, *sources = ctx.saved_tensors
        dtype = low.dtype
        needs = ctx.needs_input_grad
        rows = low.shape[0]
        dy = gradients[0].reshape(rows, -1).to(dtype)
        dlow = (dy @ b.to(dtype)).mul_(ctx.scaling)
        dx = dbranch = da = db = None
        if needs[2]:
            da = dlow.T @ ctx.make(*sources).reshape(rows, -1).to(dtype)
            da = da if columns is None else da * columns
        if needs[3]:
            db = ((low * ctx.scaling).T @ dy).T
        if needs[1]:
            dbranch = (dlow @ a.to(dtype)).view(ctx.shape)
        if needs[0]:
            dx = multiply(dy, Stored(data, scale, levels, **ctx.layout))
            dx = (dx if ctx.dropped else accumulate(dx, dlow, a.to(dtype))).view(ctx.shape)
        return dx, dbranch, da, db, None, None, None, None, None


def _output(x: Tensor, weight: Stored, bias: Tensor | None, low: Tensor, b: Tensor, scaling: float) -> Tensor:
    y = multiply(x, weight.T)
    accumulate(y.view(-1, y.shape[-1]), low, b.to(x.dtype).T, scaling)
    return y if bias is None else y.add_(bias.to(x.dtype))


class _DeferredOutput(torch.autograd.Function):
    """Computes the values of a placeholder.

    Activation checkpointing stops a recomputation once its last tensor is saved, and a custom function saves only when
    it returns. With the output in a second function, a block's last product is not repeated.
    """

    @staticmethod
    def forward(ctx: Any, placeholder: Tensor, output: Callable[[], Tensor]) -> Tensor:
        return output()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return gradients[0], None
