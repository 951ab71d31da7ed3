"""Replace a module's forward pass by changing its class. Parameters, names and hooks are kept, also in copies."""

from __future__ import annotations

from functools import cache
from typing import Any

from torch import nn


def swap(module: nn.Module, mixin: type) -> None:
    """The methods of `mixin` take precedence over those of `module`, and reach them with ``super()``."""
    if not isinstance(module, mixin):
        module.__class__ = _mixed(mixin, type(module))


@cache
def _mixed(mixin: type, original: type) -> Any:
    """The combined class. It keeps the original's name, by which transformers and peft recognise modules."""

    def reduce(module: nn.Module, protocol: int) -> Any:  # pickle would look the class up by that name
        return _blank, (mixin, original), module.__getstate__()

    members = {"__module__": original.__module__, "__reduce_ex__": reduce, "shoal_original": original}
    return type(original.__name__, (mixin, original), members)


def _blank(mixin: type, original: type) -> nn.Module:
    return object.__new__(_mixed(mixin, original))
