"""Finite disks in fault schedules. Each holds a member's next shards, but not the corpus."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from random import Random

from elastic.schedules import TIMING, Schedule
from shoal.data.shards import Index
from shoal.data.shards.index import GROUP_BLOCKS
from shoal.simulation.virtual.shard_cache import VirtualShardCache

DISKS_FROM = 130_000
NEXT_BLOCKS = 2 * GROUP_BLOCKS + 1
"""Two mixes, and the block with which the model is timed. An origin also holds a block for each member that asks."""


def with_disks(schedule: Schedule) -> Schedule:
    """After everything else is drawn. More schedules get shards, and most members a disk of some blocks."""
    random = Random(f"disks {schedule.seed}")
    gains_shards = schedule.layout != TIMING and not schedule.defects and random.random() < 0.15
    if schedule.seed < DISKS_FROM or not (schedule.has_shards or gains_shards):
        return schedule
    members = [member for member in schedule.speeds if random.random() < 0.75]
    requests = dict.fromkeys((schedule.host, schedule.anchor), len(schedule.speeds) - 1)
    blocks = {member: NEXT_BLOCKS + requests.get(member, 1) + random.randint(0, 12) for member in members}
    return replace(schedule, has_shards=True, disk_blocks=blocks)


@dataclass
class DiskUse:
    """The most that a disk has held, and the shards for which it had no room."""

    capacity_bytes: float
    is_origin: bool
    most_bytes: int = 0
    has_made_room: bool = False
    refused: list[int] = field(default_factory=list)


class Disk(VirtualShardCache):
    def __init__(self, schedule: Schedule, index: Index, member: str) -> None:
        block_bytes = sum(map(index.shard_bytes, index.blocks[-1].shards))
        capacity_bytes = schedule.disk_blocks.get(member, float("inf")) * block_bytes
        is_origin = member in (schedule.host, schedule.anchor)
        super().__init__(
            index, is_origin=is_origin, capacity_bytes=capacity_bytes, reserve_bytes=NEXT_BLOCKS * block_bytes
        )
        self.use = DiskUse(capacity_bytes, self.is_origin)

    def _write(self, shard: int) -> None:
        use = self.use
        try:
            super()._write(shard)
        except OSError:
            use.refused.append(shard)
            raise
        use.most_bytes = max(use.most_bytes, sum(map(self.index.shard_bytes, self.held)))
        use.has_made_room |= bool(self.room.deleted)


def problems(disks: Mapping[str, DiskUse]) -> Iterator[str]:
    """No member ever exceeds its disk, or lacks the room for a shard. Other checks see to it that the run ends."""
    for member, disk in disks.items():
        if disk.most_bytes > disk.capacity_bytes:
            yield f"disk: {member} holds {disk.most_bytes} bytes of shards on a disk of {disk.capacity_bytes}"
        if disk.refused:
            yield f"disk: {member} has no room for shard {disk.refused[0]}"
