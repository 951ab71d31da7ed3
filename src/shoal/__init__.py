"""Shoal trains one model on machines that are far apart, unequal and unreliable.

Importing this package is instant: torch is loaded by the rooms that compute.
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
"""Peers train together if this is equal, whatever their `__version__`. Raise it when a message, a job or a plan that
one peer gives another changes its form or meaning. Shoal 0.1.0 has protocol 1."""

WINDOWS = "Shoal runs on Linux; on Windows use WSL: type wsl --install, and install Shoal there"
"""Said before anything is imported that Windows does not have."""


def __getattr__(name: str) -> Any:
    if name == "DecentralizedDataParallel":
        if sys.platform == "win32":
            raise ImportError(WINDOWS)
        from shoal.dropin import DecentralizedDataParallel

        return DecentralizedDataParallel
    raise AttributeError(f"module 'shoal' has no attribute {name!r}")
