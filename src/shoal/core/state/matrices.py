"""Divides a model's matrices into hidden ones, embeddings and the head, for optimizers such as Muon, which cannot see
them in a flat bucket."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized

from shoal.core.graph.layers import repeated
from shoal.utils.text import count

LAYERS = nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d


@dataclass(frozen=True, slots=True, kw_only=True)
class Division:
    """The names of a model's weights by their role. A head that is tied to an embedding counts as the head."""

    hidden: frozenset[str]
    embeddings: frozenset[str]
    head: frozenset[str]
    tied: frozenset[str] = frozenset()
    """The heads that are also embeddings."""

    @property
    def outer_roles(self) -> dict[str, str]:
        """Name → "embedding" or "head"."""
        return dict.fromkeys(self.embeddings, "embedding") | dict.fromkeys(self.head, "head")


def divide(model: nn.Module) -> Division:
    """The roles of the weights that `model` holds. A pipeline stage gets the same roles as the whole model."""
    tables = [module for module in model.modules() if isinstance(module, nn.Embedding)]
    vocabularies = {table.num_embeddings for table in tables}
    layers = [module for module in model.modules() if _is_layer(module)]
    head = _names(model, _heads(model, layers, vocabularies))
    embeddings = _names(model, tables) - head
    hidden = _names(model, layers) - head - embeddings
    return Division(hidden=hidden, embeddings=embeddings, head=head, tied=head & _names(model, tables))


def describe(model: nn.Module) -> str:
    """One line that says which of the trainable parameters Muon trains."""
    division = divide(model)
    sizes = {name: p.numel() for name, p in model.named_parameters() if p.requires_grad}
    matrices = [size for name, size in sizes.items() if name in division.hidden]
    if not matrices:
        return "the model has no hidden matrices for Muon, so AdamW trains all parameters"
    number = "1 hidden matrix" if len(matrices) == 1 else f"{len(matrices):,} hidden matrices"
    text = f"Muon trains {number} with {count(sum(matrices))} parameters"
    others = sum(sizes.values()) - sum(matrices)
    if not others:
        return text
    heads = [name for name in sizes if name in division.head]
    among = f", among them the head, {heads[-1]}" if heads else ""
    return f"{text}, and AdamW the other {count(others)}{among}"


def as_matrix(held: Tensor) -> tuple[int, int] | None:
    """Rows and columns of `held` in memory order, which may be transposed; None if it is not stored as a matrix."""
    if held.ndim < 2:
        return None
    if held.is_contiguous():
        return held.shape[0], math.prod(held.shape[1:])
    return (held.shape[1], held.shape[0]) if held.ndim == 2 and held.T.is_contiguous() else None


def _heads(model: nn.Module, layers: list[nn.Module], vocabularies: set[int]) -> list[nn.Module]:
    """The output layers. None lies in a repeated block. They are those that map the model's width to a vocabulary,
    or else the last layer."""
    in_blocks = {module for block in repeated(model) for module in block.modules()}
    outside = [layer for layer in layers if layer not in in_blocks]
    widths = {layer: _widths(layer) for layer in outside}
    heads = [layer for layer, (inputs, outputs) in widths.items() if outputs in vocabularies and outputs != inputs]
    return heads or [layer for layer in layers[-1:] if layer in outside]


def _is_layer(module: nn.Module) -> bool:
    if isinstance(module, nn.Conv1d) and module.groups == module.in_channels > 1:
        return False  # its taps mix no channels
    return isinstance(module, LAYERS) or type(module).__name__ == "Conv1D"


def _widths(layer: Any) -> tuple[int, int]:
    """A layer's inputs and outputs, also if another stage holds its weight."""
    if isinstance(layer, nn.Linear):
        return layer.in_features, layer.out_features
    if hasattr(layer, "nf"):
        return layer.nx, layer.nf
    return layer.in_channels, layer.out_channels


def _names(model: nn.Module, modules: Iterable[nn.Module]) -> frozenset[str]:
    weights = {id(_weight(module)) for module in modules}
    return frozenset(name for name, p in model.named_parameters() if id(p) in weights)


def _weight(module: nn.Module) -> Any:
    """The module's weight; None if it is computed from other parameters, which another stage may hold."""
    return None if is_parametrized(module, "weight") else module.weight
