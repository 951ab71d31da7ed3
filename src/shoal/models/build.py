"""Build any ``nn.Module`` from the name of its factory, with identical weights on every peer."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from shoal.errors import UserError
from shoal.utils.imports import call, resolve
from shoal.utils.randomness import own_randomness

Loss = Callable[[nn.Module, tuple[Tensor, ...]], tuple[Tensor, Any]]


def build(
    factory: str,
    args: Mapping[str, Any],
    *,
    seed: int,
    context: Mapping[str, Any] | None = None,
    base: Path | None = None,
    within: AbstractContextManager[object] | None = None,
    then: Callable[[nn.Module], nn.Module] = lambda model: model,
) -> nn.Module:
    """Call the factory, with the global generators of torch's CPU, `random` and NumPy seeded, and restored afterwards.

    Equal arguments give bit-identical weights, provided that the factory initialises them from those generators (as
    `torch.nn.init` does for CPU tensors).

    Args:
        factory: ``package.module:callable``, a class or a function.
        args: keyword arguments, the job's ``[model.args]``.
        context: defaults (``vocab``, ``sequence``), passed if the factory has such a parameter and `args` omits it.
        base: the job's folder, which is searched first for the module.
        within: a context manager entered around the call.
        then: transforms the model, using the same generators.

    Raises:
        UserError: the factory cannot be found or called with `args`, or does not return a module.
    """
    make = resolve(factory, key="model.factory", base=base)
    with own_randomness(seed), within or nullcontext():
        model = call(make, args, key="model.args", context=context or {})
        model = then(model) if isinstance(model, nn.Module) else model
    if not isinstance(model, nn.Module):
        raise UserError(
            f"the factory returned a {type(model).__name__}",
            key="model.factory",
            value=factory,
            hint="return a torch.nn.Module",
        )
    for name, parameter in model.named_parameters():
        if nn.parameter.is_lazy(parameter):
            raise UserError(
                f"parameter {name!r} has no shape before the first batch",
                key="model.factory",
                value=factory,
                hint="use layers with explicit sizes instead of lazy ones",
            )
    return model


def load_loss(name: str, base: Path | None = None) -> Loss:
    """Import the loss ``package.module:callable``, or raise `UserError`. `shoal.models` says what it must return."""
    return resolve(name, key="model.loss", base=base)
