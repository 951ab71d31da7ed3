"""The blocks of the corpus that one member of an elastic run has, is making, or has room for."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial

from shoal.core.world import Peer, World
from shoal.elastic.reports import Stock
from shoal.elastic.transfers import DISK
from shoal.errors import UserError
from shoal.runtime.loop.shard_cache import ShardCache

ORIGIN_RETRY_S = 120.0
"""The pause before a shard that could not be made is tried again."""


class Holdings:
    """A `ShardCache` in terms of whole blocks.

    Args:
        note: shows a line to the user.
        keeps: as in `Stock`, while there is room.
    """

    def __init__(self, world: World, cache: ShardCache, note: Callable[[str], None], *, keeps: bool) -> None:
        self._world = world
        self._cache = cache
        self._index = cache.index
        self._note = note
        self._keeps = keeps
        self.blocks: set[int] = set()
        """The blocks of which all shards are in the cache."""
        self._making: list[int] = []
        self._failed_shard: int | None = None
        """The last shard that this origin could not make. Until it makes one, it gets its blocks like any other
        member."""
        self._trial: int | None = None
        """The shard that this origin has tried to make since that failure."""
        self._retry_at = math.inf
        self._has_reported_disk = False
        self._own: Collection[int] = ()
        self._used: Sequence[int] = ()
        self._later: Sequence[int] = ()
        self._requests: dict[Peer, Sequence[int]] = {}

    @property
    def is_origin(self) -> bool:
        return self._cache.is_origin and self._failed_shard is None

    @property
    def has_origin(self) -> bool:
        """Whether it can make its blocks again, if not necessarily now."""
        return self._cache.is_origin

    @property
    def lasting_failure(self) -> UserError | None:
        """Why this member is no longer an origin, if only its user can change that."""
        return None if self._failed_shard is None else self._cache.lasting_failure(self._failed_shard)

    def stock(self, waited_at: int | None) -> Stock:
        blocks = tuple(sorted(self.blocks))
        return Stock(blocks=blocks, is_origin=self.is_origin, keeps=self._keeps, waited_at=waited_at)

    async def scan(self) -> None:
        """Update `blocks` from the disk, which other workers of this machine may have changed."""
        numbers = range(len(self._index.blocks))
        self.blocks = await self._on_disk(lambda: {block for block in numbers if self._is_complete(block)})

    async def _on_disk[T](self, work: Callable[[], T]) -> T:
        return await self._world.run(work, DISK) if self._world.numeric else work()

    def check(self, block: int) -> bool:
        """Whether `block` is complete on the disk now."""
        is_complete = self._is_complete(block)
        (self.blocks.add if is_complete else self.blocks.discard)(block)
        return is_complete

    def _is_complete(self, block: int) -> bool:
        return all(map(self._cache.has, self._index.blocks[block].shards))

    def _missing(self, block: int) -> list[int]:
        return [shard for shard in self._index.blocks[block].shards if not self._cache.has(shard)]

    def progress(self, blocks: Sequence[int]) -> tuple[int, int]:
        """The bytes of `blocks` that are in the cache, and their total bytes."""
        shards = [shard for block in blocks for shard in self._index.blocks[block].shards]
        return self._bytes([*filter(self._cache.has, shards)]), self._bytes(shards)

    def _bytes(self, shards: Sequence[int]) -> int:
        return sum(map(self._index.shard_bytes, shards))

    # ----------------------------------------------------------------------------------------------------------- room

    def expect(self, own: Collection[int], used: Sequence[int], later: Sequence[int]) -> None:
        """As `Room.expect`, in blocks. `own` are those that this member trains on next."""
        new = [block for block in own if block not in self._own]
        self._own = own
        self._used = used
        self._later = later
        self._tell_room()
        for block in new:  # another process may have deleted it until now
            self.check(block)

    def hold(self, peer: Peer, shards: Sequence[int]) -> None:
        """Keep `shards` for `peer`, instead of those that it has asked for before."""
        self._requests[peer] = shards
        self._tell_room()

    def _tell_room(self) -> None:
        shards_in = self._index.shards_in
        requested = [shard for peer in self._world.peers for shard in self._requests.get(peer, ())]
        needed = [*shards_in(self._own), *requested]
        self._cache.room.expect(needed, used=shards_in(self._used), later=shards_in(self._later))

    def notice_deletions(self) -> bool:
        """Whether shards have been deleted to make room. Their blocks are taken out of `blocks`."""
        deleted = self._cache.room.deleted
        shards = {deleted.popleft() for _ in range(len(deleted))}
        if shards:
            self.blocks = {block for block in self.blocks if shards.isdisjoint(self._index.blocks[block].shards)}
        return bool(shards)

    # --------------------------------------------------------------------------------------------------- at an origin

    def make(self, blocks: Sequence[int]) -> None:
        """Ask the cache to make the missing shards of `blocks` next, in the background."""
        if not {*blocks} <= {*self._making}:
            self._making = [*blocks]
            self._cache.prepare([shard for block in blocks for shard in self._missing(block)])

    def poll(self) -> bool:
        """Whether a block has been made, or this member has stopped or resumed being an origin."""
        if self._failed_shard is not None:
            return self._has_recovered(self._failed_shard)
        making = self._making
        self._making = [block for block in making if not self.check(block)]
        for shard in (shard for block in self._making for shard in self._missing(block)):
            if self.has_failed(shard):
                return True
        return making != self._making

    def _has_recovered(self, failed_shard: int) -> bool:
        cache = self._cache
        if self._trial is not None and cache.has(self._trial):
            self._failed_shard = self._trial = None
            return True
        if self._world.now() >= self._retry_at:
            self._retry_at = self._world.now() + ORIGIN_RETRY_S
            candidates = (failed_shard, *reversed(range(len(self._index.shards))))  # a member may have sent the first
            self._trial = next((shard for shard in candidates if not cache.has(shard)), None)
            cache.prepare([] if self._trial is None else [self._trial])
        return False

    def has_failed(self, shard: int) -> bool:
        """Whether `shard` could not be made. This member is then no origin for the time being."""
        if not (why := self._cache.failure(shard)):
            return False
        is_first_time = math.isinf(self._retry_at)
        self._failed_shard = shard
        self._making = []
        self._retry_at = self._world.now() + ORIGIN_RETRY_S
        if is_first_time:
            self._note(f"this machine cannot read the corpus, and gets it from other members if they have it: {why}")
        return True

    # ------------------------------------------------------------------------------------------------------ receiving

    def next_shards(self, block: int, nbytes: float) -> list[int]:
        """The first shards that `block` lacks, until they add up to `nbytes`."""
        shards: list[int] = []
        for shard in self._missing(block):
            if self._bytes(shards) < nbytes:
                shards.append(shard)
        if not shards:
            self.blocks.add(block)
        return shards

    async def may_fetch(self, shards: Sequence[int], *, is_urgent: bool) -> bool:
        """Evict shards if necessary, and return whether to fetch `shards`. Unless they are urgent, only used ones
        go."""
        with suppress(OSError):
            if await self._on_disk(partial(self._cache.room.make, self._bytes(shards), is_urgent=False)):
                return True
        if self._keeps:
            self._keeps = False
            self._note("the disk is nearly full, so this machine keeps only the shards that it trains on next")
        return is_urgent

    def record_full_disk(self, error: OSError) -> None:
        self._keeps = False
        if not self._has_reported_disk:
            self._has_reported_disk = True
            self._note(f"shards cannot be stored: {error.strerror}; this member trains again once there is space")
