"""A simulated member's shards of a corpus. They have their sizes on the links, but no tokens."""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Sequence

from shoal.data.shards import Index
from shoal.data.shards.room import Room
from shoal.errors import UserError


class VirtualShardCache:
    """A `shoal.runtime.loop.shard_cache.ShardCache`, which begins with the shards that a member gets on joining.

    Args:
        is_origin: it makes a shard at once when it is asked for it. With an endless disk, it has made all of them.
        capacity_bytes: of its disk.
        reserve_bytes: the part of that which only its next shards may take, as on a real disk.
    """

    def __init__(
        self, index: Index, *, is_origin: bool = False, capacity_bytes: float = math.inf, reserve_bytes: float = 0.0
    ) -> None:
        self.index = index
        self.is_origin = is_origin
        self.capacity_bytes = capacity_bytes
        has_all = index.is_exact or (is_origin and math.isinf(capacity_bytes))
        self.held = {*(range(len(index.shards)) if has_all else index.essential)}
        self.room = Room(lambda: self._free_bytes() - reserve_bytes, self._delete, index.essential)
        self._failures = dict[int, str]()

    def has(self, shard: int) -> bool:
        return shard in self.held

    def prepare(self, shards: Sequence[int]) -> None:
        for shard in shards:
            self._failures.pop(shard, None)
            try:
                self._write(shard)
            except OSError as error:
                self._failures[shard] = str(error)

    def failure(self, shard: int) -> str:
        return self._failures.get(shard, "")

    def lasting_failure(self, shard: int) -> UserError | None:
        return None

    def read(self, shard: int) -> bytes:
        return str(shard).encode().ljust(self.index.shard_bytes(shard))

    def put(self, shard: int, content: bytes) -> None:
        if content and int(content) != shard:
            raise ValueError(f"the file is not shard {shard}")
        self._write(shard)

    def _write(self, shard: int) -> None:
        if shard in self.held:
            return
        self.room.make(self.index.shard_bytes(shard))
        if self.index.shard_bytes(shard) > self._free_bytes():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.held.add(shard)

    def _delete(self, shard: int) -> int:
        freed = self.index.shard_bytes(shard) if shard in self.held else 0
        self.held.discard(shard)
        return freed

    def _free_bytes(self) -> float:
        if math.isinf(self.capacity_bytes):
            return math.inf
        return self.capacity_bytes - sum(map(self.index.shard_bytes, self.held))
