"""The comparison of a compiled block with the eager one, in outputs, gradients and saved memory.

It uses a copy with random weights. A model's own may hide errors: projections that begin at zero pass no gradient on.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from shoal.devices.gpu import seed_generators
from shoal.devices.torch_private import mark_dynamic_batch, storage_id, tree_leaves
from shoal.tensors.copies import deep_copy

TOLERANCE = 5e-3
"""Of the relative error. It allows for TF32."""
AUTOCAST_TOLERANCE = 5e-2
LEAST_SCALE = 0.01
"""A gradient that is zero but for rounding is compared on this fraction of the largest one's scale."""
MEMORY_MARGIN = 1.1
"""Plans count what eager blocks save. Compiled ones may save this multiple, which the allocator's slack covers."""

Precision = Callable[[], AbstractContextManager[object]]


@dataclass(frozen=True, slots=True)
class Call:
    """A block with the arguments that its model gives it. The first is the activation."""

    block: nn.Module
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


@dataclass(frozen=True, slots=True)
class _Result:
    outputs: Sequence[Tensor]
    gradients: Sequence[Tensor]
    saved_bytes: int
    is_autocast: bool


def difference(call: Call, compiled: Callable[..., Any], precision: Precision, *, keeps_activations: bool) -> str:
    """The way in which ``compiled(block, *args, **kwargs)`` differs from the block; empty if it does not.

    It draws from the default generators. The first call of `compiled` is marked to take any number of samples.
    """
    trial = _randomised(call)
    expected = _result(trial, lambda block, *args, **kwargs: block.forward(*args, **kwargs), precision)
    samples = len(trial.args[0])
    for leaf in tree_leaves((trial.args, trial.kwargs)):
        if isinstance(leaf, Tensor) and leaf.ndim > 1 and len(leaf) == samples > 1:
            mark_dynamic_batch(leaf)
    result = _result(trial, compiled, precision)
    tolerance = AUTOCAST_TOLERANCE if expected.is_autocast else TOLERANCE
    errors = {
        "outputs": _error(result.outputs, expected.outputs),
        "gradients": _error(result.gradients, expected.gradients),
    }
    for name, error in errors.items():
        if not error <= tolerance:
            return f"their {name} differ from the eager ones by {error:.1%}"
    if keeps_activations and result.saved_bytes > MEMORY_MARGIN * expected.saved_bytes:
        return f"they would take {result.saved_bytes / expected.saved_bytes - 1:.0%} more memory than planned"
    return ""


def _randomised(call: Call) -> Call:
    """`call` with a random activation, on a copy of the block whose trained weights are random."""
    weights = {id(weight): _random_weight(weight) for weight in call.block.parameters()}
    hidden = torch.randn_like(call.args[0]).requires_grad_()
    return Call(deep_copy(call.block, weights), (hidden, *call.args[1:]), call.kwargs)


def _random_weight(weight: nn.Parameter) -> nn.Parameter:
    if not weight.requires_grad:
        return weight
    values = torch.randn_like(weight)
    return nn.Parameter(values.mul_(max(weight.shape[1:]) ** -0.5) if weight.ndim > 1 else values.mul_(0.1).add_(1))


def _result(call: Call, forward: Callable[..., Any], precision: Precision) -> _Result:
    hidden = call.args[0]
    lasting = {storage_id(weight.untyped_storage()) for weight in call.block.parameters()}
    saved = dict[int, int]()

    def note(tensor: Tensor) -> Tensor:
        storage = tensor.untyped_storage()
        if storage_id(storage) not in lasting:
            saved[storage_id(storage)] = storage.nbytes()
        return tensor.detach()

    seed_generators(0, hidden.device)
    with torch.enable_grad(), precision(), torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        is_autocast = torch.is_autocast_enabled(hidden.device.type)
        returned = forward(call.block, *call.args, **call.kwargs)
    outputs = [leaf for leaf in tree_leaves(returned) if isinstance(leaf, Tensor) and leaf.requires_grad]
    seed_generators(1, hidden.device)
    inputs = [hidden, *(weight for weight in call.block.parameters() if weight.requires_grad)]
    gradients = torch.autograd.grad(outputs, inputs, [*map(torch.randn_like, outputs)], materialize_grads=True)
    return _Result([output.detach() for output in outputs], gradients, sum(saved.values()), is_autocast)


def _error(tensors: Sequence[Tensor], expected: Sequence[Tensor]) -> float:
    """The largest relative error of one of `tensors`; not a number if a value is not."""
    scales = torch.stack([_root_mean_square(tensor) for tensor in expected])
    errors = torch.stack([_root_mean_square(one - other) for one, other in zip(tensors, expected, strict=True)])
    return float((errors / torch.maximum(scales, LEAST_SCALE * scales.max())).max())


def _root_mean_square(tensor: Tensor) -> Tensor:
    return torch.linalg.vector_norm(tensor.float()) / max(1, tensor.numel()) ** 0.5
