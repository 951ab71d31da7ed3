"""Find a model's hidden matrices, for optimizers such as Muon, which cannot see them in a flat bucket."""

from __future__ import annotations

import math
from typing import Any

from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized

LAYERS = nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d


def hidden_matrices(model: nn.Module) -> frozenset[str]:
    """Names of the weights of linear and convolutional layers that lie between a model's input and its output.

    Embedding weights are excluded, even if tied to a layer. So is a layer as wide as a vocabulary: the output head.
    """
    tables = [module for module in model.modules() if isinstance(module, nn.Embedding)]
    sizes = {table.num_embeddings for table in tables}
    layers = [_weight(module) for module in model.modules() if isinstance(module, LAYERS)]
    layers = [weight for weight in layers if weight is not None and len(weight) not in sizes]  # others hold the rest
    hidden = set(map(id, layers)) - {id(table.weight) for table in tables}
    return frozenset(name for name, p in model.named_parameters() if id(p) in hidden)


def as_matrix(held: Tensor) -> tuple[int, int] | None:
    """Rows and columns of `held` in memory order, which may be transposed; None if it is not stored as a matrix."""
    if held.ndim < 2:
        return None
    if held.is_contiguous():
        return held.shape[0], math.prod(held.shape[1:])
    return (held.shape[1], held.shape[0]) if held.ndim == 2 and held.T.is_contiguous() else None


def _weight(module: nn.Module) -> Any:
    """The module's weight; None if it is computed from other parameters, which another stage may hold."""
    return None if is_parametrized(module, "weight") else module.weight
