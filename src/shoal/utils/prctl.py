"""Linux process controls (``prctl``); no-ops on other systems."""

from __future__ import annotations

import ctypes
import signal
import sys

_SET_PARENT_DEATH_SIGNAL = 1
_SET_NAME = 15
_SET_CHILD_SUBREAPER = 36


def end_with_parent() -> None:
    """Kill this process as soon as its parent has ended, even by kill -9."""
    if sys.platform == "linux":
        _prctl(_SET_PARENT_DEATH_SIGNAL, ctypes.c_ulong(signal.SIGKILL))


def adopt_orphans() -> None:
    """Make this process the parent of its descendants whose own parent ends."""
    _prctl(_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))


def set_process_name(name: str) -> None:
    """Show `name`, cut to 15 bytes, in ``top`` and ``ps -o comm``."""
    _prctl(_SET_NAME, ctypes.c_char_p(name.encode()))


def _prctl(option: int, value: ctypes.c_ulong | ctypes.c_char_p) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, value)
