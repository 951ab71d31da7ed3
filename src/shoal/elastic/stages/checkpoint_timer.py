"""When a pool writes its replicated checkpoints: as often as their copies allow, since a failure rolls back to one."""

from __future__ import annotations

import math
from pathlib import Path

from shoal.elastic.layout import MemberContext
from shoal.runtime.loop.checkpointing import OnSaved
from shoal.runtime.loop.stopping import Stopping

REPLICATE_S = 30.0
"""The least time between checkpoints."""
REPLICATION_SHARE = 0.1
"""The largest share of the time for which a checkpoint is being written or copied."""


class CheckpointTimer:
    """One member's timer. A membership change does not postpone a checkpoint, or frequent changes would prevent all."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._due = math.inf
        self._saving_since = 0.0

    def begin(self, stopping: Stopping, expected_copy_s: float) -> None:
        """Schedule the first checkpoint of an epoch. The members agree on its step through `stopping`."""
        self._stopping = stopping
        self._schedule(expected_copy_s)

    def saving(self, step: int, began: float) -> None:
        self._saving_since = began
        self._member.notices.tell(save=step)

    def saved(self, tell: OnSaved, step: int, result: Path | str) -> None:
        """Schedule the next checkpoint after that of `step` has ended, and pass its `result` on to `tell`."""
        self._due = math.inf
        self._schedule(self._member.world.now() - self._saving_since)
        tell(step, result)

    def _schedule(self, copy_s: float) -> None:
        if interval := self._member.job.run.checkpoint_interval:
            now = self._member.world.now()
            self._due = min(self._due, now + min(interval, max(REPLICATE_S, copy_s / REPLICATION_SHARE)))
            self._stopping.save_in(self._due - now)
