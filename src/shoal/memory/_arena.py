"""Buffers of any size from one allocation.

Rows of packed records have many lengths, so a pool of buffers by size would grow with every step.
"""

from __future__ import annotations

from bisect import insort
from collections import deque

from torch import Tensor

ALIGNMENT = 64


class Arena:
    """Lends parts of `memory`, first fit, and counts the bytes that are out, including those that did not fit.

    One thread takes buffers. Any thread, and a finaliser, may give them back.
    """

    def __init__(self, memory: Tensor) -> None:
        self.memory = memory
        self.wanted_bytes = memory.numel()
        """The most that was lent at once, or the size of `memory` if that is more."""
        self._holes = [(0, memory.numel())]  # (start, stop), in order
        self._returned = deque[Tensor]()
        self._lent_bytes = 0

    def is_idle(self) -> bool:
        self._reclaim_all()
        return not self._lent_bytes

    def take(self, nbytes: int) -> Tensor | None:
        """None if there is no room. The buffer that the caller then allocates must be given back too."""
        self._reclaim_all()
        size = aligned(nbytes)
        self._lent_bytes += size
        self.wanted_bytes = max(self.wanted_bytes, self._lent_bytes)
        for index, (start, stop) in enumerate(self._holes):
            if 0 < size <= stop - start:
                self._holes[index : index + 1] = [(start + size, stop)] if start + size < stop else []
                return self.memory[start : start + nbytes]
        return None

    def give(self, taken: Tensor) -> None:
        self._returned.append(taken)

    def _reclaim_all(self) -> None:
        while self._returned:
            self._reclaim(self._returned.popleft())

    def _reclaim(self, taken: Tensor) -> None:
        size = aligned(taken.numel())
        self._lent_bytes -= size
        if not size or taken.untyped_storage().data_ptr() != self.memory.data_ptr():
            return
        offset = int(taken.storage_offset())
        insort(self._holes, (offset, offset + size))
        joined = self._holes[:1]
        for start, stop in self._holes[1:]:
            if start == joined[-1][1]:
                joined[-1] = joined[-1][0], stop
            else:
                joined.append((start, stop))
        self._holes = joined


def aligned(nbytes: int) -> int:
    return nbytes + -nbytes % ALIGNMENT
