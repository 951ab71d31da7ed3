"""Shoal trains one PyTorch model on distant, heterogeneous and unreliable machines.

Importing this package does not import torch.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from shoal.utils import compat

if TYPE_CHECKING:
    from shoal.dropin import DecentralizedDataParallel as DecentralizedDataParallel
    from shoal.integrations.notebook import finetune as finetune

compat.install()

__version__ = "0.4.0"

PROTOCOL = 4
"""Peers with the same protocol can train together, whatever their `__version__`. Increase it when a message, job or
plan that peers exchange changes its format or meaning. docs/formats.md lists the releases' protocols."""

_LAZY = {"DecentralizedDataParallel": "shoal.dropin", "finetune": "shoal.integrations.notebook"}


def __getattr__(name: str) -> Any:
    if name not in _LAZY:
        raise AttributeError(f"module 'shoal' has no attribute {name!r}")
    return getattr(import_module(_LAZY[name]), name)
