"""Patches iroh's Python binding (1.2) to copy buffers with ``memmove``: hundreds of MB/s instead of 7 MB/s bytewise.

A binding with different internals is left unchanged.
"""

from __future__ import annotations

import ctypes
from types import ModuleType
from typing import Any

import numpy as np

_TRIAL = bytes(range(256)) * 3


def hasten(binding: ModuleType) -> bool:
    """Patch the byte copy in `binding`, the module ``iroh.iroh_ffi``, and return whether that succeeded."""
    builder = getattr(binding, "_UniffiRustBufferBuilder", None)
    if builder is None or not callable(getattr(builder, "_reserve", None)) or not callable(builder.write):
        return False
    slow = builder.write
    builder.write = _write
    try:
        if _copied(builder) == _TRIAL:
            return True
    except (AttributeError, TypeError, ValueError, ctypes.ArgumentError):
        pass
    builder.write = slow
    return False


def _write(self: Any, value: Any) -> None:
    """See ``_UniffiRustBufferBuilder.write``; `value` may be any bytes-like object."""
    size = len(value)
    if not size:
        return
    with self._reserve(size):
        start = ctypes.addressof(self.rbuf.data.contents) + self.rbuf.len
        ctypes.memmove(start, np.frombuffer(value, dtype=np.uint8).ctypes.data, size)


def _copied(builder: Any) -> bytes:
    """Self-test: write one byte and `_TRIAL` to a buffer, and read back everything after that byte."""
    made = builder()
    made.write(b"x")
    made.write(memoryview(_TRIAL))
    whole = made.finalize()
    try:
        return bytes(whole.data[1 : whole.len])
    finally:
        whole.free()
