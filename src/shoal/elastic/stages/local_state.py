"""The training state that one member of a pooled run has: live in its stages, and in checkpoints on its disk."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.state.best import Best, in_meta, latest
from shoal.core.world import Peer, World
from shoal.elastic.stages import resharding
from shoal.elastic.stages.replica_store import CheckpointStore
from shoal.elastic.stages.replication import DISK, Replicator
from shoal.elastic.stages.resharding import Held, Shard, ShardedState, Version
from shoal.runtime.loop.folder import RunFolder
from shoal.runtime.loop.history import History
from shoal.runtime.step.setup import Parts


class LocalState:
    """Keeps a member's stages and state between epochs.

    Args:
        history: its attendance is kept up to date, and stored with each checkpoint.
        folder: None if nothing is stored.
        on_wait: as for `Replicator`.
        synchronous: between steps the workers' whole state is their parameters and optimizer state, equal at all
            replicas. Only then can training continue from live state instead of a checkpoint.
    """

    def __init__(
        self,
        world: World,
        history: History,
        folder: RunFolder | None,
        on_wait: Callable[[str], None],
        *,
        synchronous: bool,
    ) -> None:
        self._attendance = history.attendance
        self._on_wait = on_wait
        self._world = world
        self._history = history
        self._synchronous = synchronous
        self._store = None if folder is None else CheckpointStore(folder, world.me, history)
        self.parts: Parts | None = None
        """The loaded stages."""
        self.meta: Mapping[str, Any] = {}
        """The metadata for the manifest of a checkpoint."""
        self._live: Held | None = None
        self._set_aside: Shard | None = None
        """The live shard, once `parts` no longer hold it."""

    async def open(self, *, resume: bool) -> None:
        """Find the checkpoints on disk; see `CheckpointStore.open`."""
        if self._store is not None:
            await self._world.run(partial(self._store.open, resume=resume), DISK)
            for meta in self._store.metadata():
                self._attendance.restore(meta)
            if (newest := self._store.newest()) is not None:
                self._history.watch.restore(newest.step, newest.meta)

    @property
    def confirmed(self) -> int:
        """The last step that is known to have been replicated."""
        return 0 if self._store is None else self._store.confirmed

    @property
    def best(self) -> Best | None:
        """The latest record of the best evaluation in any checkpoint, if the job keeps the best one."""
        if self._store is None or not self._history.job.run.keep_best:
            return None
        return latest(map(in_meta, self._store.metadata()))

    def held(self) -> tuple[Held, ...]:
        return (*(() if self._store is None else self._store.held()), *(() if self._live is None else (self._live,)))

    def keep_live(self, version: Version, step: int) -> None:
        """Record that `parts` hold a shard of the state after `step` steps, where training has stopped."""
        if self._synchronous:
            self._live = Held(version=version, step=step, shards=(self._world.me,), saved=False)
            self._set_aside = None

    async def drop_live(self) -> None:
        """Drop the previous epoch's live state, once a new epoch has begun."""
        self._live = self._set_aside = None
        if self._store is not None:
            await self._world.run(self._store.drop_spilled, DISK)

    async def set_aside(self, plan: Plan, state: ShardedState | None) -> bool:
        """Free the loaded stages unless `plan` keeps them here. Returns whether they stay and already hold `state`."""
        live = self._live
        if live is None or state is None or (live.version, live.step) != (state.version, state.step):
            self._live = self._set_aside = None
        if self.parts is None:
            return False
        if self._synchronous and state is not None and _same_stages(self.parts, plan, self._world.me):
            return self._live is not None and self._set_aside is None
        await self._world.run(self.unload, DISK)
        return False

    def unload(self) -> None:
        """Free the loaded stages, and move their live state to disk. Call it inside a computation."""
        if self.parts is not None and self._live is not None and self._set_aside is None:
            shard = resharding.live(self.parts)
            self._set_aside = shard if self._store is None else self._store.spill(shard)
        self.parts = None

    def shards(self, state: ShardedState | None) -> dict[Peer, Shard]:
        """This member's shards of `state`."""
        if state is None or self._world.me not in state.holders:
            return {}
        if state.saved:
            assert self._store is not None
            return self._store.shards(state.version, state.step)
        if self._set_aside is not None:
            return {self._world.me: self._set_aside}
        assert self.parts is not None
        return {self._world.me: resharding.live(self.parts)}

    def replicator(self, version: Version, writers: Collection[Peer], cluster: Cluster) -> Replicator | None:
        """A replicator for the checkpoints of `version` among the members in `cluster`; None if nothing is stored."""
        if self._store is None:
            return None
        me = self._world.me
        return Replicator(
            world=self._world,
            job=self._history.job,
            store=self._store,
            version=version,
            writers=tuple(sorted(writers)),
            hosts={device.name: device.host for device in cluster.devices},
            bandwidths={peer: cluster.link(me, peer).bandwidth_bytes_per_s for peer in cluster.peers if peer != me},
            epoch=self._world.members.epoch,
            since=self._world.members.since,
            attendance=self._attendance,
            on_wait=self._on_wait,
        )

    async def save_live(self, state: ShardedState, cluster: Cluster) -> Path | str | None:
        """Checkpoint `state` if it exists only in memory. All members call this; returns as `Replicator.replicate`."""
        replicator = self.replicator(state.version, state.holders, cluster)
        if replicator is None or state.saved or not state.step:
            return None
        own_report: dict[str, Any] = {}
        for shard in self.shards(state).values():
            write = partial(replicator.write, state.step, shard, {"job": self.meta["trained_by"]})
            own_report = await self._world.run(write, DISK) | {
                "meta": {**self.meta, **self._history.meta_at(state.step)}
            }
        return await replicator.replicate(state.step, own_report, stopped=True)


def _same_stages(parts: Parts, plan: Plan, me: Peer) -> bool:
    """Whether the model and buckets of `parts` can be reused under `plan`."""
    if me not in plan.peers or plan.splits:
        return False
    before = [stage.segment for stage in parts.trainer.pipeline.stages.values()]
    after = plan.segments_of(me)
    kept = [[(s.name, s.ops, s.span, s.memory, s.blocks) for s in segments] for segments in (before, after)]
    specs = {spec.name: replace(spec, owners=None) for spec in plan.blocks}
    return kept[0] == kept[1] and all(replace(b.spec, owners=None) == specs.get(b.spec.name) for b in parts.blocks)
