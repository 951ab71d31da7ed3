"""Shoal trains one PyTorch model on distant, heterogeneous and unreliable machines.

Importing this package does not import torch.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from shoal.utils import compat

if TYPE_CHECKING:
    from shoal.dropin import DecentralizedDataParallel as DecentralizedDataParallel

compat.install()

__version__ = "0.2.0"

PROTOCOL = 2
"""Peers with the same protocol can train together, whatever their `__version__`. Increase it when a message, job or
plan that peers exchange changes its format or meaning. Shoal 0.1.0 has protocol 1."""

WINDOWS = "Shoal runs on Linux; on Windows use WSL: type wsl --install, and install Shoal there"
"""Shown before importing modules that Windows lacks."""


def __getattr__(name: str) -> Any:
    if name == "DecentralizedDataParallel":
        if sys.platform == "win32":
            raise ImportError(WINDOWS)
        from shoal.dropin import DecentralizedDataParallel

        return DecentralizedDataParallel
    raise AttributeError(f"module 'shoal' has no attribute {name!r}")
