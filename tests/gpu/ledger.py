"""Counts the bytes of live tensors, and enforces a limit."""

from __future__ import annotations

import math
import threading
import weakref
from collections.abc import Callable

from torch import UntypedStorage


class Ledger:
    """The storages in one kind of memory.

    Args:
        error: makes what is raised for an allocation beyond `limit_bytes`, from its message.
    """

    def __init__(self, name: str, error: Callable[[str], Exception], limit_bytes: float = math.inf) -> None:
        self.name = name
        self.error = error
        self.limit_bytes = limit_bytes
        self.held_bytes = 0
        self.peak_bytes = 0
        self._sizes: dict[int, int] = {}
        self._lock = threading.RLock()

    def add(self, storage: UntypedStorage) -> None:
        """Count `storage` until it is freed, unless it is counted already."""
        if id(storage) not in self._sizes:
            self.resize(storage, storage.nbytes())

    def resize(self, storage: UntypedStorage, nbytes: int) -> None:
        with self._lock:
            key = id(storage)
            growth = nbytes - self._sizes.get(key, 0)
            if growth > 0 and self.held_bytes + growth > self.limit_bytes:
                state = f"{self.held_bytes} of {self.limit_bytes:.0f} are in use"
                raise self.error(f"{self.name} cannot allocate {nbytes} bytes: {state}")
            if key not in self._sizes:
                weakref.finalize(storage, self._forget, key).atexit = False
            self._sizes[key] = nbytes
            self.held_bytes += growth
            self.peak_bytes = max(self.peak_bytes, self.held_bytes)

    def _forget(self, key: int) -> None:
        with self._lock:
            self.held_bytes -= self._sizes.pop(key, 0)
