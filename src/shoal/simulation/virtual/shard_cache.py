"""A simulated member's shards of a corpus. They have their sizes on the links, but no tokens."""

from __future__ import annotations

import math
from collections.abc import Sequence

from shoal.data.shards import Index
from shoal.errors import UserError


class VirtualShardCache:
    """A `shoal.runtime.loop.shard_cache.ShardCache`, which begins with the shards that a member gets on joining.

    Args:
        is_origin: it makes any shard at once.
        capacity_bytes: of its disk.
    """

    def __init__(self, index: Index, *, is_origin: bool = False, capacity_bytes: float = math.inf) -> None:
        self.index = index
        self.is_origin = is_origin
        self.held = {*(index.essential if len(index.blocks) > 1 else range(len(index.shards)))}
        self._capacity_bytes = capacity_bytes

    def has(self, shard: int) -> bool:
        return self.is_origin or shard in self.held

    def prepare(self, shards: Sequence[int]) -> None:
        return None

    def failure(self, shard: int) -> str:
        return ""

    def lasting_failure(self, shard: int) -> UserError | None:
        return None

    def read(self, shard: int) -> bytes:
        return str(shard).encode().ljust(self.index.shard_bytes(shard))

    def put(self, shard: int, content: bytes) -> None:
        if content and int(content) != shard:
            raise ValueError(f"the file is not shard {shard}")
        self.held.add(shard)

    def remove(self, shards: Sequence[int]) -> None:
        self.held.difference_update(shards)

    def room_bytes(self) -> float:
        if math.isinf(self._capacity_bytes):
            return math.inf
        return self._capacity_bytes - sum(map(self.index.shard_bytes, self.held))
