"""A model whose parameters are slices, for devices that compute parts of a layer. Only programs can run it."""

from __future__ import annotations

from collections.abc import Collection
from typing import TypeVar

from torch import nn

from shoal.utils import placeholders, slices
from shoal.utils.slices import Slice
from shoal.utils.tensors import give, is_given

M = TypeVar("M", bound=nn.Module)


def sliced(model: M, names: Collection[str]) -> M:
    """`model`, which stays as it is, with slices instead of the parameters that `names` has in slices.

    Values are shared; only a frozen slice is a copy, which does not keep the whole parameter's memory.

    Args:
        names: of parameters and slices; slices that are left out are in nobody's memory.
    """
    cut = {id(model.get_parameter(name)): pieces for name, pieces in slices.by_whole(names).items()}
    return _copied(model, cut, {}) if cut else model


def _copied(module: M, cut: dict[int, tuple[Slice, ...]], made: dict[int, nn.Module]) -> M:
    """A copy of `module` and those in it, with tensors of its own where they are cut."""
    other = made.get(id(module))
    if other is not None:
        return other  # type: ignore[return-value]
    other = object.__new__(type(module))
    made[id(module)] = other
    vars(other).update(vars(module))
    parameters: dict[str, nn.Parameter | None] = {}
    for leaf, p in module._parameters.items():
        if p is None or id(p) not in cut:
            parameters[leaf] = p
            continue
        parameters[leaf] = None
        for piece in cut[id(p)]:  # a tied parameter is where its first name says
            parameters[piece.name.rpartition(".")[2]] = _slice(p, piece)
        cut[id(p)] = ()
    vars(other)["_parameters"] = parameters
    vars(other)["_modules"] = {
        name: None if child is None else _copied(child, cut, made) for name, child in module._modules.items()
    }
    return other


def _slice(p: nn.Parameter, piece: Slice) -> nn.Parameter:
    where = (piece.dim, piece.start, piece.stop - piece.start)
    part = p.detach().narrow(*where)
    if placeholders.is_placeholder(p):
        found = placeholders.placeholder(
            part.shape, p.dtype, lambda: placeholders.values(p).narrow(*where).clone(), requires_grad=p.requires_grad
        )
    else:
        found = nn.Parameter(part if p.requires_grad else part.clone(), requires_grad=p.requires_grad)
    if is_given(p):
        give(found)
    return found
