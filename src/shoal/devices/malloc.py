"""Access to glibc's allocator. Shoal tunes it only through this module, so that one variable turns all of that off."""

from __future__ import annotations

import os
from typing import Any

from shoal.utils import system

SWITCH = "SHOAL_TUNE_MALLOC"
ARENA_MAX = -8
MMAP_MAX = -4
MMAP_THRESHOLD = -3
TOP_PAD = -2
TRIM_THRESHOLD = -1
"""Parameters of ``mallopt``."""


def may_tune() -> bool:
    return os.environ.get(SWITCH) != "0"


def glibc() -> Any:
    """None with another C library, and unless Shoal `may_tune` it."""
    libc = system.libc() if may_tune() else None
    return libc if hasattr(libc, "malloc_trim") else None
