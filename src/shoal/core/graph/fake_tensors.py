"""Build and run large models without memory, on torch's fake tensors, which have only a shape and a dtype.

Importing that machinery takes longer than planning a small model. So a model is first built and run normally, until it
turns out to be large.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode

from shoal.devices.torch_private import (
    FakeTensorMode,
    converting_in_place,
    is_fake,
    maybe_get_fake_mode,
    new_fake_mode,
    own_buffers,
)
from shoal.tensors import placeholders

LARGE_BYTES = 64 * 2**20
"""Bytes of parameters above which a model is large."""
LARGE_FLOPS = 3e10
"""FLOPs per pass above which a model is large: about half a second."""
LONG_SEQUENCE = 2048
"""Tokens above which no model is run for planning: its attention mask is allocated before any FLOP is counted."""


class TooLarge(BaseException):
    """The model is large. Not an `Exception`, so that the user's code does not catch it."""


@contextmanager
def only_small() -> Iterator[None]:
    """Raise `TooLarge` if the model built in this context exceeds `LARGE_BYTES`."""
    seen = set[Tensor]()
    total = 0

    def count(module: nn.Module, name: str, parameter: Any) -> None:
        nonlocal total
        if isinstance(parameter, Tensor) and not is_lazy(parameter) and parameter not in seen:
            seen.add(parameter)
            total += parameter.nbytes
            if total > LARGE_BYTES:
                raise TooLarge

    with register_module_parameter_registration_hook(count):
        yield


class Uninitialised(TorchFunctionMode):
    """Linear layers that are made in this context keep whatever their memory holds, for a model of which only the
    shapes will be used."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is nn.init.kaiming_uniform_:
            return args[0] if args else kwargs["tensor"]
        return func(*args, **kwargs)


@contextmanager
def collecting_later() -> Iterator[None]:
    """Postpone garbage collection: a capture creates a million small, long-lived objects."""
    before = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if before:
            gc.enable()


@contextmanager
def mode() -> Iterator[None]:
    """Tensors created in this context are fake."""
    with new_fake_mode(), converting_in_place():
        yield


def mode_of(model: nn.Module) -> AbstractContextManager[Any]:
    """The fake mode in which `model` was built, and in which it must be run."""
    return next((mode for mode in map(maybe_get_fake_mode, model.parameters()) if mode is not None), nullcontext())


def has_fake_parameters(model: nn.Module) -> bool:
    """Whether it has fake parameters: it was built in `mode`, or has placeholders."""
    return any(is_fake(p) for p in model.parameters())


def strip(model: nn.Module) -> None:
    """Drop the values that a model with placeholders does have, such as adapters, so that it can be run in its mode."""
    fake = placeholders.mode().from_tensor
    placeholders.replace(model, lambda p: p if is_fake(p) else fake(p, static_shapes=True))  # type: ignore[arg-type, return-value]
    for module in model.modules():
        own_buffers(module).update(
            {n: fake(b, static_shapes=True) for n, b in own_buffers(module).items() if b is not None}
        )


def needs_values(error: BaseException) -> bool:
    """Whether `error` arose from reading the values of a fake tensor."""
    kinds = ("DataDependent", "DynamicOutputShape", "UnsupportedOperator")
    texts = ("tensor subclass", "data pointer", "meta tensor", "data-dependent")
    return any(kind in type(error).__name__ for kind in kinds) or any(text in str(error) for text in texts)


def like(batch: tuple[Tensor, ...], model: nn.Module) -> tuple[Tensor, ...]:
    """`batch`, converted to fake tensors if `model` has them."""
    within = mode_of(model)
    return tuple(within.from_tensor(t) for t in batch) if isinstance(within, FakeTensorMode) else batch


def cast(model: nn.Module, dtype: torch.dtype) -> nn.Module:
    """``model.to(dtype)``, also for fake tensors."""
    with converting_in_place() if has_fake_parameters(model) else nullcontext():
        return model.to(dtype)
