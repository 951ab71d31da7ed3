"""Preconditions of the fused kernels, and helpers to probe a module's own forward pass."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn

from shoal.devices.torch_private import has_global_forward_hooks, has_hooks
from shoal.models.frozen.compact import Matrix, is_linear, is_transposed
from shoal.models.frozen.stored import Stored


def is_observed(*modules: nn.Module) -> bool:
    """Whether any of `modules` has a hook or a replaced forward pass, which a fused kernel would bypass."""
    return has_global_forward_hooks() or any(has_hooks(m) or "forward" in vars(m) for m in modules)


def is_plain_linear(module: nn.Module) -> bool:
    return is_linear(module) or type(module) is Matrix


def weight_of(layer: Any) -> Stored:
    """The current weight, [out, in], of a layer that satisfies `is_plain_linear`."""
    if isinstance(layer, Matrix):
        return layer.stored()
    weight: Tensor = layer.weight
    return Stored(weight, None, None, tuple(weight.shape), flipped=is_transposed(layer))


def twin(module: nn.Module, **replaced: Any) -> Any:
    """A shallow copy of `module` with some attributes replaced."""
    made = object.__new__(type(module))
    vars(made).update(vars(module), **replaced)
    return made
