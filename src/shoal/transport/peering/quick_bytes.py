"""Hand bytes to iroh in one go. Its Python binding (1.2) copies them one by one, at 7 MB/s; so, at hundreds.

If the binding is made otherwise, it stays as it is.
"""

from __future__ import annotations

import ctypes
from types import ModuleType
from typing import Any

import numpy as np

_TRIAL = bytes(range(256)) * 3


def hasten(binding: ModuleType) -> bool:
    """Replace what copies bytes in `binding`, the module ``iroh.iroh_ffi``; returns whether it could be done."""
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
    """What a buffer holds after a first byte and `_TRIAL` were written to it, without that byte."""
    made = builder()
    made.write(b"x")
    made.write(memoryview(_TRIAL))
    whole = made.finalize()
    try:
        return bytes(whole.data[1 : whole.len])
    finally:
        whole.free()
