"""Parameters that have a shape and a dtype but no memory yet, and know how to read their values.

A model is built with placeholders, cut down to one stage, and only then materialised, one tensor at a time. They are
fake tensors on the CPU, so a model with placeholders can be traced and measured as it is.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode

from shoal.tensors import give, is_given

Read = Callable[[], Tensor]
"""Returns the values in newly allocated CPU memory."""


@cache
def mode() -> FakeTensorMode:
    """The mode that all placeholders of a process belong to."""
    return FakeTensorMode(allow_non_fake_inputs=True)


def placeholder(shape: Sequence[int], dtype: torch.dtype, read: Read, *, requires_grad: bool = False) -> nn.Parameter:
    """A parameter whose values `read` returns when it is materialised."""
    with mode():
        made = nn.Parameter(torch.empty(tuple(shape), dtype=dtype), requires_grad=requires_grad)
    made.shoal_read = read  # type: ignore[attr-defined]
    return made


def is_placeholder(tensor: Tensor) -> bool:
    return hasattr(tensor, "shoal_read")


def values(parameter: Tensor) -> Tensor:
    """The values of a parameter. Those of a placeholder are read, and not kept."""
    return parameter.shoal_read() if is_placeholder(parameter) else parameter.detach()  # type: ignore[attr-defined]


def materialize(model: nn.Module, place: Callable[[Tensor], Tensor] = lambda tensor: tensor) -> None:
    """Replace every placeholder that is still registered in `model` by its values. Tied parameters stay tied.

    Args:
        place: moves a tensor to where it is kept, before the next one is read.
    """
    made: dict[Tensor, nn.Parameter] = {}
    for module in model.modules():
        for name, old in module._parameters.items():
            if old is None or not is_placeholder(old):
                continue
            if old not in made:
                made[old] = nn.Parameter(place(values(old)), requires_grad=old.requires_grad)
                if is_given(old):
                    give(made[old])
            module._parameters[name] = made[old]
