"""The evaluation copy of a model. It is created once; afterwards only its non-parameter state is refreshed."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from shoal.utils.copies import deep_copy
from shoal.utils.gpu import is_graphed
from shoal.utils.tensors import is_base_weight, is_dense, is_stand_in
from shoal.utils.torch_private import non_persistent_buffers, own_buffers, set_non_persistent_buffers

_PLAIN = (bool, int, float, complex, str, type(None))


def make_evaluation_copy(model: nn.Module, there: Mapping[int, nn.Parameter] | None = None) -> nn.Module:
    """A deep copy, in evaluation mode.

    Tensors that a forward pass left in the model (a normalised weight, an auxiliary loss) and sparse buffers are
    detached and cloned, since `copy.deepcopy` refuses them. Frozen base weights (see
    `shoal.utils.tensors.mark_base_weight`) never change, so they are shared.

    Args:
        there: existing copies to use, by the `id` of the parameter.
    """
    left: dict[int, Tensor] = {**(there or {})}
    left |= {id(t): t.detach().clone() for module in model.modules() for t in _results(vars(module))}
    left |= {id(b): b.detach().clone() for b in model.buffers() if not is_dense(b)}
    left |= {id(p): p for p in model.parameters() if is_base_weight(p)}
    made = deep_copy(model, left).eval()
    for module in filter(is_graphed, made.modules()):
        del module.forward  # it would compute with the parameters of `model`
    return made


def follow(model: nn.Module, twin: nn.Module) -> None:
    """Give `twin` the buffers, plain attributes (a temperature, a count), loose tensors and extra state of `model`."""
    others, made = dict(twin.named_modules()), dict[int, Tensor]()
    for name, module in model.named_modules():
        other = others.get(name)
        if other is None:
            continue
        for key in [key for key in own_buffers(other) if key not in own_buffers(module)]:
            del own_buffers(other)[key]
        for key, buffer in own_buffers(module).items():  # aliased buffers stay aliased
            if buffer is not None and id(buffer) not in made:
                made[id(buffer)] = copied(buffer, own_buffers(other).get(key))
            own_buffers(other)[key] = None if buffer is None else made[id(buffer)]
        set_non_persistent_buffers(other, non_persistent_buffers(module))
        theirs = vars(other)
        for key, value in vars(module).items():
            if isinstance(value, Tensor):
                theirs[key] = value if is_stand_in(value) else value.detach().clone()
            elif key != "training" and isinstance(value, _PLAIN) and theirs.get(key) != value:
                theirs[key] = value
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            other.set_extra_state(copy.deepcopy(module.get_extra_state()))


@torch.no_grad()
def copied(tensor: Tensor, into: Tensor | None) -> Tensor:
    """A copy of `tensor`, reusing `into` if it has the same shape, dtype and device and is not a broadcast view."""
    if into is None or not (is_dense(tensor) and is_dense(into)) or 0 in into.stride():
        return tensor.detach().clone()
    alike = (into.shape, into.dtype, into.device) == (tensor.shape, tensor.dtype, tensor.device)
    return into.copy_(tensor) if alike else tensor.detach().clone()


def _results(value: Any) -> Iterator[Tensor]:
    """The non-leaf tensors in `value`."""
    if isinstance(value, Tensor):
        if not value.is_leaf:
            yield value
    elif isinstance(value, Mapping | list | tuple):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _results(each)
