"""Which parameters are hidden matrices: an optimizer for those has to know, since a block is a flat vector."""

from __future__ import annotations

import math
from typing import Any

from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized

LAYERS = nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d


def hidden_matrices(model: nn.Module) -> frozenset[str]:
    """Names of the weights of linear and convolutional layers that lie between a model's input and its output.

    What an embedding holds is not among them, also if a layer uses it too, nor is a layer that is as wide as a
    vocabulary: it is the output.
    """
    tables = [module for module in model.modules() if isinstance(module, nn.Embedding)]
    sizes = {table.num_embeddings for table in tables}
    layers = [_weight(module) for module in model.modules() if isinstance(module, LAYERS)]
    layers = [weight for weight in layers if weight is not None and len(weight) not in sizes]  # others hold the rest
    hidden = set(map(id, layers)) - {id(table.weight) for table in tables}
    return frozenset(name for name, p in model.named_parameters() if id(p) in hidden)


def as_matrix(held: Tensor) -> tuple[int, int] | None:
    """Rows and columns of `held` as its memory has them, where that is one matrix: perhaps the transposed one."""
    if held.ndim < 2:
        return None
    if held.is_contiguous():
        return held.shape[0], math.prod(held.shape[1:])
    return (held.shape[1], held.shape[0]) if held.ndim == 2 and held.T.is_contiguous() else None


def _weight(module: nn.Module) -> Any:
    """None where it is computed from other parameters, which another stage may hold."""
    return None if is_parametrized(module, "weight") else module.weight
