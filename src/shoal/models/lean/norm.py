"""RMS normalisation as one operator that saves a single activation, which the adapters after it use too."""

from __future__ import annotations

from dataclasses import replace
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from shoal.devices.kernels import has_fused_rms_norm, planning_for_gpu
from shoal.devices.torch_private import own_parameters, unset_fake_temporarily
from shoal.models.frozen.stored import compute_dtype
from shoal.models.lean._common import twin
from shoal.models.lean._derived import Derivation, set_derivation
from shoal.models.swapping import swap


def install(module: Any, *, rounded: bool = False) -> None:
    weight = own_parameters(module).get("weight")
    if not type(module).__name__.endswith("RMSNorm") or weight is None or weight.ndim != 1:
        return
    eps = getattr(module, "variance_epsilon", getattr(module, "eps", None))
    alone = len([*module.parameters(), *module.buffers()]) == 1 and type(module).forward.__code__.co_argcount == 2
    offset = _offset(module, len(weight), eps) if alone and isinstance(eps, float) else None
    if offset is not None:
        module.shoal_norm = (eps, offset)
        swap(module, _Rounded if rounded else _Fused)


def _offset(module: nn.Module, width: int, eps: float) -> float | None:
    """The offset that the module adds to its weight (1 in Gemma); None if it is not an RMS norm."""
    with unset_fake_temporarily(), torch.no_grad():
        x, weight = _trial(width)
        try:
            y = type(module).forward(twin(module, weight=weight), x.clone())
        except Exception:
            return None
        if not isinstance(y, Tensor) or y.shape != x.shape:
            return None
        return next((k for k in (0.0, 1.0) if torch.allclose(y, F.rms_norm(x, (width,), weight + k, eps), 1e-5)), None)


@cache
def _trial(width: int) -> tuple[Tensor, Tensor]:
    """Test inputs, ranging from epsilon-dominated to large, and a weight."""
    values = torch.randn(6, width, generator=torch.Generator().manual_seed(0))
    return (values[:5] * torch.tensor([1e-5, 1e-3, 0.1, 1.0, 1e4])[:, None])[None], values[5]


class _Fused(nn.Module):
    def forward(self: Any, x: Tensor) -> Tensor:
        if torch.compiler.is_exporting() or x.dtype != torch.float32:  # models differ in where they round to 16 bits
            return super().forward(x)
        eps, offset = self.shoal_norm
        weight = self.weight + offset if offset else self.weight
        shared = torch.is_grad_enabled() and not weight.requires_grad
        dtype = compute_dtype(x) if shared else x.dtype
        is_planned = not torch.compiler.is_compiling() and planning_for_gpu.get() == "fused"
        if has_fused_rms_norm(x.device) or is_planned:
            kernel: Any = _SavingInput.apply if is_planned else _rms_norm
            y = kernel(x, weight, eps)
            derivation = Derivation((x, weight), make=partial(_rms_norm, eps=eps))
        else:
            outputs: Any = _Norm.apply(x, weight, eps, dtype)
            y, normalised = outputs
            derivation = Derivation((normalised,), columns=weight)
        if shared:
            set_derivation(y, derivation if y.dtype == dtype else replace(derivation, cast=y.to(dtype)))
        return y


class _Rounded(nn.Module):
    """A norm whose output has the dtype of products, so the layers that read it share one copy. Only bfloat16 has the
    range to hold the input and its squares too."""

    def forward(self: Any, x: Tensor) -> Tensor:
        if torch.compiler.is_exporting() or x.dtype == torch.float64:
            return super().forward(x)
        eps, offset = self.shoal_norm
        dtype = compute_dtype(x)
        inner = dtype if dtype == torch.bfloat16 else torch.float32
        weight = (self.weight + offset if offset else self.weight).to(inner)
        x = x.to(inner)
        if torch.compiler.is_compiling() or has_fused_rms_norm(x.device):
            with torch.autocast(x.device.type, enabled=False):
                return _rms_norm(x, weight, eps).to(dtype)
        outputs: Any = _Norm.apply(x, weight, eps, inner)
        return outputs[0].to(dtype)


def _rms_norm(x: Tensor, weight: Tensor, eps: float) -> Tensor:
    return F.rms_norm(x, weight.shape, weight, eps)


class _SavingInput(torch.autograd.Function):
    """For planners: saves on the CPU what torch's fused kernel saves."""

    shoal_exact = True

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, eps: float) -> Tensor:
        factor = x.square().mean(-1, keepdim=True).add_(eps).rsqrt_()
        ctx.save_for_backward(x, weight, factor)
        return (x * factor).mul_(weight)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        x, weight, factor = ctx.saved_tensors
        return *_gradients(gradients[0], x * factor, weight, factor, trained=ctx.needs_input_grad[1]), None


class _Norm(torch.autograd.Function):
    """torch has a fused kernel for CUDA only. Also returns the normalised input, which is saved in `dtype`."""

    shoal_exact = True

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, eps: float, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
        normalised = x * x
        factor = normalised.mean(-1, keepdim=True).add_(eps).rsqrt_()
        saved = torch.mul(x, factor, out=normalised).to(dtype)
        ctx.save_for_backward(saved, weight, factor)
        ctx.mark_non_differentiable(saved)
        ctx.set_materialize_grads(False)
        return normalised * weight if saved is normalised else normalised.mul_(weight), saved

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        dy = gradients[0]
        if dy is None:
            return None, None, None, None
        saved, weight, factor = ctx.saved_tensors
        return *_gradients(dy, saved.to(dy.dtype), weight, factor, trained=ctx.needs_input_grad[1]), None, None


def _gradients(
    dy: Tensor, normalised: Tensor, weight: Tensor, factor: Tensor, *, trained: bool
) -> tuple[Tensor, Tensor | None]:
    """Of the input, and of the weight if that is `trained`."""
    along = dy * normalised
    dweight = along.reshape(-1, len(weight)).sum(0) if trained else None
    share = along.mul_(weight).mean(-1, keepdim=True)
    dx = torch.mul(dy, weight, out=along)
    return dx.addcmul_(normalised, share, value=-1).mul_(factor), dweight
