"""Keeps deep Python calls, such as those of graph capture, from mapping and unmapping memory.

CPython stores frames in chunks of 16 KB, and unmaps a chunk when its first frame returns. A loop whose calls cross the
end of a chunk therefore pays two system calls and a page fault for each.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

F = TypeVar("F", bound=Callable[..., object])

_SLOTS = 1 << 15
"""A frame of just over 256 KB gets a chunk of 512 KB. The rest holds its callees; unused pages are never touched."""


def with_frame_space(function: F) -> F:
    """Change a long-running `function` so that all calls below it fit into one chunk."""
    function.__code__ = function.__code__.replace(co_stacksize=_SLOTS)
    return function
