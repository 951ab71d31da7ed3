"""Activations that an adapter need not save, because it can derive them from tensors that are saved anyway."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from shoal.devices.torch_private import tensor_version

_ATTRIBUTE = "shoal_derivation"


def _same(x: Tensor) -> Tensor:
    return x


@dataclass(frozen=True, slots=True)
class Derivation:
    """An activation as ``make(*sources) * columns``.

    Args:
        cast: the activation in the dtype of products, for all adapters that read it.
    """

    sources: tuple[Tensor, ...]
    make: Callable[..., Tensor] = _same
    columns: Tensor | None = None
    cast: Tensor | None = None


def set_derivation(x: Tensor, derivation: Derivation) -> None:
    """Declare how `x` is derived. That holds until `x` is modified."""
    setattr(x, _ATTRIBUTE, (tensor_version(x), derivation))


def clear_derivation(x: Tensor) -> None:
    delattr(x, _ATTRIBUTE)


def derivation_of(x: Tensor) -> Derivation:
    """What was set for `x`, or else `x` as its own source."""
    attached = getattr(x, _ATTRIBUTE, None)
    return attached[1] if attached is not None and attached[0] == tensor_version(x) else Derivation((x,))
