"""Parameters that have a shape and a dtype but no memory yet, and know how to read their values.

A model is built with placeholders, cut down to one stage, and only then materialised, one tensor at a time. They are
fake tensors on the CPU, so a model with placeholders can be traced and measured as it is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial

import torch
from torch import Tensor, nn

from shoal.devices.torch_private import FakeTensorMode, fake_parameter, new_fake_mode, own_parameters
from shoal.tensors.storage import is_base_weight, mark_base_weight

Read = Callable[[], Tensor]
"""Returns the values in newly allocated CPU memory."""

multiplicity = ContextVar("multiplicity", default=1.0)
"""The factor by which the operators now running count in a fake-tensor pass; see `counted`."""


@contextmanager
def counted(times: float) -> Iterator[None]:
    """Count the enclosed operators `times` times, for a loop that runs only a few of its identical iterations."""
    token = multiplicity.set(times)
    try:
        yield
    finally:
        multiplicity.reset(token)


@cache
def mode() -> FakeTensorMode:
    """The mode that all placeholders of a process belong to."""
    return new_fake_mode()


def placeholder(shape: Sequence[int], dtype: torch.dtype, read: Read, *, requires_grad: bool = False) -> nn.Parameter:
    """A parameter whose values `read` returns when it is materialised."""
    made = fake_parameter(mode(), shape, dtype)
    made.requires_grad_(requires_grad)
    made.shoal_read = read  # type: ignore[attr-defined]
    return made


def is_placeholder(tensor: Tensor) -> bool:
    return hasattr(tensor, "shoal_read")


def values(parameter: Tensor) -> Tensor:
    """The values of a parameter. Those of a placeholder are read, and not kept."""
    if not is_placeholder(parameter):
        return parameter.detach()
    return parameter.shoal_read().to(parameter.dtype)  # type: ignore[attr-defined]


def copy(parameter: Tensor) -> nn.Parameter:
    """An independent parameter with the same values; that of a placeholder is a placeholder."""
    if not is_placeholder(parameter):
        return nn.Parameter(parameter.detach().clone(), parameter.requires_grad)
    read = partial(values, parameter)
    return placeholder(parameter.shape, parameter.dtype, read, requires_grad=parameter.requires_grad)


def note_stored(parameter: Tensor, dtype: torch.dtype, read: Read) -> None:
    """Record that the narrower `dtype` holds a placeholder's values exactly, and how to read them in it."""
    parameter.shoal_stored = (dtype, read)  # type: ignore[attr-defined]


def note_sources(parameter: Tensor, found: Sequence[object]) -> None:
    """Record which stored tensors a placeholder is computed from."""
    parameter.shoal_sources = found  # type: ignore[attr-defined]


def sources(parameter: Tensor) -> Sequence[object]:
    return getattr(parameter, "shoal_sources", ())


def narrow(model: nn.Module) -> None:
    """Give the frozen placeholders of `model` the dtype of their files; see `note_stored`."""

    def narrowed(old: nn.Parameter) -> nn.Parameter:
        stored = getattr(old, "shoal_stored", None)
        if stored is None or not is_base_weight(old):
            return old
        note_sources(new := placeholder(old.shape, *stored), sources(old))
        return new

    replace(model, narrowed)


def materialize(model: nn.Module, place: Callable[[Tensor], Tensor] = lambda tensor: tensor) -> None:
    """Replace every placeholder that is still registered in `model` by its values. Tied parameters stay tied.

    Args:
        place: moves a tensor to where it is kept, before the next one is read.
    """
    replace(model, lambda old: nn.Parameter(place(values(old)), old.requires_grad) if is_placeholder(old) else old)


def replace(model: nn.Module, make: Callable[[nn.Parameter], nn.Parameter]) -> None:
    """Replace each parameter of `model` by what `make` returns for it. Ties and frozen-base marks are preserved."""
    made: dict[Tensor, nn.Parameter] = {}
    for module in model.modules():
        for name, old in own_parameters(module).items():
            if old is None:
                continue
            if old not in made:
                made[old] = make(old)
                if is_base_weight(old):
                    mark_base_weight(made[old])
            own_parameters(module)[name] = made[old]
