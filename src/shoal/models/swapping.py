"""Give a module another forward pass by changing its class. Its parameters, names and hooks stay, and so do copies'."""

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
    """It keeps the original's name, by which transformers and peft recognise modules."""
    return type(original.__name__, (mixin, original), {"__module__": original.__module__, "shoal_original": original})
