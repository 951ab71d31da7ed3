"""A model whose parameters are slices, for tensor parallelism. Only a `Program` can run it."""

from __future__ import annotations

from collections.abc import Collection

from torch import nn

from shoal.devices.torch_private import own_children, own_parameters, set_own_tables
from shoal.tensors import placeholders, slices
from shoal.tensors.slices import Slice
from shoal.tensors.storage import is_base_weight, mark_base_weight


def sliced[M: nn.Module](model: M, names: Collection[str]) -> M:
    """A copy of `model` in which the slices in `names` replace their parameters.

    Memory is shared with `model`, except that a frozen slice is copied, so that the whole parameter can be freed.

    Args:
        names: names of parameters and slices; omitted slices are dropped.
    """
    cut = {id(model.get_parameter(name)): pieces for name, pieces in slices.by_whole(names).items()}
    return _copied(model, cut, {}) if cut else model


def _copied[M: nn.Module](module: M, cut: dict[int, tuple[Slice, ...]], copies: dict[int, nn.Module]) -> M:
    """A shallow copy of `module` and its submodules, with slices for the parameters in `cut`."""
    other = copies.get(id(module))
    if other is not None:
        return other  # type: ignore[return-value]
    other = object.__new__(type(module))
    copies[id(module)] = other
    vars(other).update(vars(module))
    parameters: dict[str, nn.Parameter | None] = {}
    for leaf, p in own_parameters(module).items():
        if p is None or id(p) not in cut:
            parameters[leaf] = p
            continue
        parameters[leaf] = None
        for piece in cut[id(p)]:  # a tied parameter is registered under its first name
            parameters[piece.name.rpartition(".")[2]] = _slice(p, piece)
        cut[id(p)] = ()
    children = {
        name: None if child is None else _copied(child, cut, copies) for name, child in own_children(module).items()
    }
    set_own_tables(other, parameters, children)
    return other


def _slice(p: nn.Parameter, piece: Slice) -> nn.Parameter:
    where = (piece.dim, piece.start, piece.stop - piece.start)
    part = p.detach().narrow(*where)
    if placeholders.is_placeholder(p):
        parameter = placeholders.placeholder(
            part.shape, p.dtype, lambda: placeholders.values(p).narrow(*where).clone(), requires_grad=p.requires_grad
        )
    else:
        parameter = nn.Parameter(part if p.requires_grad else part.clone(), requires_grad=p.requires_grad)
    if is_base_weight(p):
        mark_base_weight(parameter)
    return parameter
