"""Gated MLPs, down(act(gate(x)) · up(x)), which save gate(x) and up(x) and recompute the rest."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from shoal.devices.torch_private import own_children, unset_fake_temporarily
from shoal.models.lean._common import is_observed, twin
from shoal.models.lean._derived import Derivation, clear_derivation, set_derivation
from shoal.models.swapping import swap

_LAYERS = ("gate_proj", "up_proj", "down_proj"), ("w1", "w3", "w2")
"""What models call the gate, up and down projections."""
_ACTIVATION = "act_fn"
_ACTIVATIONS: dict[str, tuple[Callable[[Tensor], Tensor], Callable[..., Tensor]]] = {
    "silu": (F.silu, torch.ops.aten.silu_backward.grad_input),
    "gelu": (F.gelu, torch.ops.aten.gelu_backward.grad_input),
    "gelu_tanh": (
        partial(F.gelu, approximate="tanh"),
        partial(torch.ops.aten.gelu_backward.grad_input, approximate="tanh"),
    ),
}
"""Name → the function and its backward pass."""


def install(module: Any) -> None:
    children = own_children(module)
    layers = next((names for names in _LAYERS if all(name in children for name in names)), None)
    if layers is not None and _is_gated(module, layers):
        module.shoal_layers = layers
        module.shoal_activation = _name_of(module.act_fn) if _ACTIVATION in children else "silu"
        if module.shoal_activation is not None:
            swap(module, _Fused)


class _Fused(nn.Module):
    def forward(self: Any, x: Tensor) -> Tensor:
        if torch.compiler.is_compiling() or not torch.is_grad_enabled() or _is_activation_observed(self):
            return super().forward(x)
        gate_proj, up_proj, down_proj = (getattr(self, name) for name in self.shoal_layers)
        gate, up = gate_proj(x), up_proj(x)
        product: Any = _Gated.apply(gate, up, self.shoal_activation)
        set_derivation(product, Derivation((gate, up), partial(_product, activation=self.shoal_activation)))
        try:
            return down_proj(product)
        finally:
            clear_derivation(product)  # so that a saved product does not keep its sources from being offloaded


def _is_activation_observed(module: Any) -> bool:
    return _ACTIVATION in own_children(module) and is_observed(module.act_fn)


class _Gated(torch.autograd.Function):
    shoal_exact = True

    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor, activation: str) -> Tensor:
        ctx.activation = activation
        ctx.save_for_backward(gate, up)
        return _product(gate, up, activation)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, Tensor, None]:  # type: ignore[override]
        (gate, up), dy = ctx.saved_tensors, gradients[0]
        dgate = dy * up
        _ACTIVATIONS[ctx.activation][1](dgate, gate, grad_input=dgate)
        return dgate, _product(gate, dy, ctx.activation), None


def _product(gate: Tensor, up: Tensor, activation: str) -> Tensor:
    return _ACTIVATIONS[activation][0](gate).mul_(up)


@dataclass(frozen=True)
class _Term:
    """A symbolic value that can only be multiplied by another one, or passed to ``F.silu``."""

    parts: Any

    def __mul__(self, other: _Term) -> _Term:
        return _Term(frozenset((self, other)))

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _Term((F.silu, *args)) if function is F.silu else NotImplemented


def _is_gated(module: nn.Module, layers: tuple[str, ...]) -> bool:
    """Whether the forward pass is exactly the gated formula. Running it on symbols exposes any clamp or dropout."""
    parts: Any = {part: lambda x, part=part: _Term((part, x)) for part in (*layers, _ACTIVATION)}
    (gate, up, down, act), x = parts.values(), _Term("x")
    if _ACTIVATION not in own_children(module):
        act = F.silu
        del parts[_ACTIVATION]
    if type(module).forward.__code__.co_argcount != 2:
        return False
    try:
        results = [type(module).forward(twin(module, **parts, training=mode), x) for mode in (True, False)]
        return all(result == down(act(gate(x)) * up(x)) for result in results)
    except Exception:
        return False


def _name_of(activation: nn.Module) -> str | None:
    if next(activation.parameters(), None) is not None or not type(activation).__name__.startswith(("SiLU", "GELU")):
        return None
    with unset_fake_temporarily():
        x = torch.cat([torch.linspace(-8, 8, 161), torch.tensor([-1e4, -50.0, 50.0, 1e4])])
        y = activation.forward(x.clone())
        return next((name for name, (f, _) in _ACTIVATIONS.items() if torch.allclose(y, f(x), atol=1e-6)), None)
