"""Makes room for a shard just before it is written, by deleting shards that a run can do without."""

from __future__ import annotations

import threading  # noqa: TID251 - several threads write shards
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain


class Room:
    """The space for one corpus's shards on one disk. Nothing is deleted until a run has said what it `expect`s.

    Args:
        spare_bytes: how much may be added without taking the space that is needed otherwise.
        delete: deletes a shard if that is safe, and returns the bytes that this has freed.
        permanent: the shards that are never deleted.
        protect: tells other processes which shards this one needs.
    """

    def __init__(
        self,
        spare_bytes: Callable[[], float],
        delete: Callable[[int], int],
        permanent: Iterable[int],
        protect: Callable[[Collection[int]], None] = lambda shards: None,
    ) -> None:
        self.permanent = {*permanent}
        self.deleted = deque[int]()
        """The shards that have been deleted. A caller that keeps an inventory takes them out."""
        self._spare_bytes = spare_bytes
        self._delete = delete
        self._protect = protect
        self._needed = set[int]()
        self._used: Iterator[int] = iter(())
        self._later: Iterator[int] = iter(())
        self._mutex = threading.Lock()

    def expect(self, needed: Iterable[int], *, used: Iterable[int] = (), later: Iterable[int] = ()) -> None:
        """Say which shards are `needed` now or next, and which others may be deleted, in this order.

        Args:
            used: those that the run has no more use for, unless it goes back.
            later: those that it can make or fetch again when it needs them.
        """
        needed = {*needed, *self.permanent}
        if needed != self._needed:
            self._needed = needed
            self._protect(needed)
        self._used = iter(used)
        self._later = iter(later)

    def make(self, nbytes: float, *, is_urgent: bool = True) -> bool:
        """Delete shards until `nbytes` are spare, and say whether they are. Unless `is_urgent`, only used ones."""
        with self._mutex:
            excess = nbytes - self._spare_bytes()
            while excess > 0 and (shard := next(chain(self._used, self._later if is_urgent else ()), None)) is not None:
                if shard not in self._needed and (freed := self._delete(shard)):
                    self.deleted.append(shard)
                    excess -= freed
            return excess <= 0
