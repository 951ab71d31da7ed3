"""Checkpoints of a pooled run, copied to other members while training goes on.

Every member gets all shards of an adapter, and of the best and the last checkpoint. Otherwise each shard has one copy,
on the next machine. A checkpoint is *confirmed* once each shard is on two disks; only then are older ones deleted.
On slow links, shards are rounded and travel compressed (`shoal.elastic.stages.pool_compaction`). A copy that a
failure has interrupted goes on if the same shard is sent again.

A member that cannot write sends its shard from memory, and the copies that it should keep go to the next member too.
It keeps its older checkpoints, and nobody else notices.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import torch
from pydantic import TypeAdapter, ValidationError
from torch import nn

from shoal.core.decisions import LONG_WAIT_S, all_gather, read, to_payload
from shoal.core.state import checkpoint
from shoal.core.state.best import Best, in_meta
from shoal.core.state.checkpoint import ShardInfo
from shoal.core.world import Peer, Tag, Work, World
from shoal.elastic.contents import Content, Item
from shoal.elastic.stages.pool_compaction import rounded
from shoal.elastic.stages.replica_store import CheckpointStore, tensors_and_scalars
from shoal.elastic.stages.resharding import Held, Shard, ShardedState, Version
from shoal.elastic.transfers import fetch, serve
from shoal.elastic.views import among
from shoal.errors import BadMessage
from shoal.job import Job
from shoal.models import weight_files
from shoal.runtime.loop import attendance
from shoal.runtime.loop.attendance import Attendance
from shoal.runtime.loop.checkpointing import OnSaved, Saver, cannot_write
from shoal.runtime.loop.early_stopping import is_last_step
from shoal.runtime.step.setup import Parts
from shoal.runtime.step.state_transfer import TransferProgress
from shoal.utils.text import size

HEADER = "replica-header"
SHARD = "replica-shard"
STORED = "replica-stored"
MOST_PENDING = 2
"""The number of checkpoints that may wait to be copied on slow links before a further one stops training. Elsewhere it
is one, which bounds the steps that a failure undoes."""
LINK_SHARE = 0.5
"""The share of a link that copies take while training goes on. A full link would queue them in its buffers, where no
training message can overtake them."""
REPORT_S = 3.0
COPIES = 2
"""The number of disks that should have each shard, including that of its writer."""
_INFOS = TypeAdapter(list[ShardInfo])
DISK = Work("replica", lane="to_host", slow=True)


def goes_to_all(job: Job, step: int, best: Best | None) -> bool:
    """Whether every member gets all shards of this checkpoint."""
    is_best = best is not None and best.step == step
    return job.model.adapt.name != "none" or is_best or is_last_step(job, step, best)


def targets(
    writers: Sequence[Peer], hosts: Mapping[Peer, str], *, everywhere: bool, full: Collection[Peer] = ()
) -> dict[Peer, list[Peer]]:
    """Writer → the members that get its shard: all others, or the next one, on another host if there is one.

    Args:
        full: members that could not write last time. They are tried again, but do not count as holders.
    """
    members = sorted(hosts)
    receivers: dict[Peer, list[Peer]] = {}
    for writer in writers:
        at = members.index(writer)
        others = members[at + 1 :] + members[:at]
        receivers[writer] = []
        if not everywhere:
            others.sort(key=lambda peer: hosts[peer] == hosts[writer])
        for peer in others:
            receivers[writer].append(peer)
            if not everywhere and len({writer, *receivers[writer]} - {*full}) >= COPIES:
                break
    return receivers


def lacking_members(state: ShardedState, holdings: Mapping[Peer, Sequence[Held]]) -> list[Peer]:
    """The members that have no complete checkpoint of the step of `state`. Each epoch may have saved that step anew."""

    def complete(held: Held) -> bool:
        return held.saved and held.step == state.step and held.version.is_whole(held.shards)

    return [peer for peer in sorted(holdings) if not any(map(complete, holdings[peer]))]


@dataclass(frozen=True, slots=True)
class _Stored:
    """A member's report on one checkpoint: why it could not store its copies, or nothing."""

    problem: str


@dataclass(slots=True, eq=False)
class _Wait:
    """The text that tells the user what a checkpoint waits for."""

    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Replicator:
    """Replicates the checkpoints of one `version` among the members of one epoch.

    Args:
        writers: the members that have a shard.
        hosts: each member → the name of its host.
        bandwidths: in bytes/s, to each other member.
        since: the first step of that epoch. Copies may still be under way when the next one has begun.
        on_wait: is told what a checkpoint waits for, if training has stopped for it and the wait is long.
        free_share: the part of this member's uplink that training leaves free, of which copies take `LINK_SHARE`.
    """

    world: World
    job: Job
    store: CheckpointStore
    version: Version
    writers: tuple[Peer, ...]
    hosts: Mapping[Peer, str]
    bandwidths: Mapping[Peer, float]
    epoch: int
    since: int
    attendance: Attendance
    on_wait: Callable[[str], None]
    free_share: float = 1.0
    _full: set[Peer] = field(default_factory=set[Peer])
    """The members that could not store the last checkpoint."""
    _unwritten: dict[int, bytearray] = field(default_factory=dict[int, bytearray])
    """Step → this member's shard, while it is sent from memory."""
    paced_steps: set[int] = field(default_factory=set[int])
    """The checkpoints that nobody waits for, whose copies leave room on the links."""
    _waits: list[_Wait] = field(default_factory=list[_Wait])

    def write(self, step: int, shard: Shard, meta: Mapping[str, Any]) -> dict[str, Any]:
        """Write this member's `shard` with this `meta`, or keep a copy in memory. Returns its description."""
        if self.version.rounds(step):
            shard = rounded(shard, weights=True)
        content = (step, self.world.me, *tensors_and_scalars(shard), meta)
        try:
            info = self.store.with_room(lambda: checkpoint.write_shard(self.store.root / self.version.name, *content))
        except OSError as error:
            info, raw = checkpoint.shard_in_memory(*content)
            self._unwritten[step] = bytearray(raw)
            return {"shards": [asdict(info)], "problem": cannot_write(self.world.me, error)}
        return {"shards": [asdict(info)]}

    async def replicate(self, step: int, own_header: Mapping[str, Any], *, stopped: bool = False) -> Path | str:
        """Copy the checkpoint of `step` among the members, all of which call this. Returns its folder, or why this
        member has none.

        Args:
            own_header: of a writer, the result of `write` and the manifest's ``"meta"``.
            stopped: training has stopped for it, as it has for the last checkpoint.
        """
        with self._reporting_waits() if stopped or self._is_last(step, own_header.get("meta", {})) else nullcontext():
            return await self._replicate(step, own_header)

    def _is_last(self, step: int, meta: Mapping[str, Any]) -> bool:
        return is_last_step(self.job, step, in_meta(meta))

    async def _replicate(self, step: int, own_header: Mapping[str, Any]) -> Path | str:
        world = self.world
        members = sorted(self.hosts)
        self.attendance.add_members(members)
        own_header = {**own_header, attendance.KEY: asdict(self.attendance)}
        if world.me in self.writers:
            for peer in members:
                if peer != world.me:
                    await world.send(peer, self._tag(HEADER, step), to_payload(own_header, counted=False))
        headers = {peer: own_header if peer == world.me else await self._header(peer, step) for peer in self.writers}
        infos = {peer: _info(header, peer, step, source=peer) for peer, header in headers.items()}
        for header in headers.values():
            self.attendance.restore(header)
        full = self._full | {peer for peer, header in headers.items() if "problem" in header}
        meta = headers[self.writers[0]]["meta"]
        destinations = targets(
            self.writers, self.hosts, everywhere=goes_to_all(self.job, step, in_meta(meta)), full=full
        )
        receivers = destinations.get(world.me, ())
        sends = [world.spawn(self._send(infos[world.me], to, step, len(receivers)), SHARD) for to in receivers]
        incoming = [(infos[peer], peer) for peer, to in destinations.items() if world.me in to]
        problem = await self._receive_all(incoming, step)
        result = str(own_header.get("problem", problem))
        result = result or await self._commit(step, [*infos.values()], meta)
        for send in sends:  # after the commit, which a slow receiver must not delay
            await send
        self._unwritten.pop(step, None)
        if isinstance(result, str):
            await world.run(partial(self.store.discard, self.version, step), DISK)
        return await self._conclude(step, meta, result, destinations)

    async def _commit(self, step: int, infos: Sequence[ShardInfo], meta: Mapping[str, Any]) -> Path | str:
        if self._is_last(step, meta):
            self.attendance.add_results(step, self.hosts)
        meta = {**meta, attendance.KEY: asdict(self.attendance)}
        commit = partial(self.store.commit, self.version, step, infos, meta)
        try:
            return await self.world.run(partial(self.store.with_room, commit), DISK, timing=self._path(step))
        except OSError as error:
            return cannot_write(self.world.me, error)

    async def hand_over(self, state: ShardedState, lacking: Sequence[Peer]) -> Path | str:
        """Copy the last checkpoint to the `lacking` members. All members call this; returns as `replicate`."""
        world = self.world
        step = state.step
        first = min(state.holders)
        if world.me in state.holders:
            stored = self.store.find(self.version, step)
            meta = {**stored.meta, attendance.KEY: asdict(self.attendance)}
            header = {"shards": [asdict(info) for info in stored.shards.values()], "meta": meta}
            if world.me == first:
                for peer in self.hosts:
                    if peer not in state.holders:
                        await world.send(peer, self._tag(HEADER, step), to_payload(header, counted=False))
        else:
            header = await self._header(first, step)
        infos = {shard: _info(header, shard, step, source=first) for shard in self.version.covers}
        self.attendance.add_members(self.hosts)
        self.attendance.restore(header["meta"])
        sources = {shard: peer for peer, shards in sorted(state.holders.items(), reverse=True) for shard in shards}
        moves = [(shard, peer) for peer in lacking for shard in sources if shard not in state.holders.get(peer, ())]

        async def send_all(to: Peer) -> None:
            for shard, peer in moves:
                if peer == to and sources[shard] == world.me:
                    await self._send(infos[shard], to, step)

        sends = [world.spawn(send_all(peer), SHARD) for peer in lacking]
        problems = [await self._receive(infos[shard], sources[shard], step) for shard, to in moves if to == world.me]
        result = next(filter(None, problems), "")
        if world.me not in lacking:
            result = self.store.published(step)
        result = result or await self._commit(step, [*infos.values()], header["meta"])
        for send in sends:
            await send
        if isinstance(result, str) and world.me not in state.holders:
            await world.run(partial(self.store.discard, self.version, step), DISK)
        await self._exchange_results(step, header["meta"], result)
        return result

    async def _exchange_results(self, step: int, meta: Mapping[str, Any], result: Path | str) -> dict[Peer, _Stored]:
        """Learn which members have stored the checkpoint."""
        world = self.world
        own_report = _Stored(result if isinstance(result, str) else "")
        members = among(world, tuple(sorted(self.hosts)))
        others = ", ".join(peer for peer in members.peers if peer != world.me)
        with self._waiting(f"waiting until the checkpoint is stored at {others}"):
            reports = await all_gather(members, self._tag(STORED, step), own_report, within=LONG_WAIT_S)
        self._full.clear()
        self._full.update(peer for peer, report in reports.items() if report.problem)
        if self._is_last(step, meta):
            self.attendance.add_results(step, reports, self._full)
        return reports

    async def _conclude(
        self, step: int, meta: Mapping[str, Any], result: Path | str, destinations: Mapping[Peer, Sequence[Peer]]
    ) -> Path | str:
        """Confirm the checkpoint if its shards are on enough disks."""
        reports = await self._exchange_results(step, meta, result)
        if isinstance(result, str):
            return result
        copies = min(len({writer, *receivers} - self._full) for writer, receivers in destinations.items())
        if not copies:
            return reports[min(self._full)].problem
        if copies >= min(COPIES, len(reports) - len(self._full)):
            with suppress(OSError):
                await self.world.run(partial(self.store.confirm, self.version, step), DISK)
        return result

    async def _header(self, writer: Peer, step: int) -> dict[str, Any]:
        with self._waiting(f"waiting for {writer} to write its part of the checkpoint"):
            return read(await self.world.recv(self._tag(HEADER, step), source=writer, within=LONG_WAIT_S), {})

    async def _send(self, info: ShardInfo, to: Peer, step: int, receivers: int = 1) -> None:
        """Send a shard to one of the `receivers` that share this member's uplink."""
        content = Content((Item(info.sha256, info.nbytes),), lambda _: self._bytes_of(info, step))
        paced = LINK_SHARE * self.free_share * self.bandwidths[to] / receivers
        with self._waiting(f"sending {size(info.nbytes)} of the checkpoint to {to}"):
            await serve(
                self.world,
                content,
                to,
                tag=self._shard_tag(info, step),
                compress=self.version.rounds(step),
                rate=lambda: paced if step in self.paced_steps else math.inf,
            )

    def _bytes_of(self, info: ShardInfo, step: int) -> torch.Tensor | weight_files.Stored:
        if step in self._unwritten:
            return torch.frombuffer(self._unwritten[step], dtype=torch.uint8)
        return weight_files.Stored(self._path(step) / info.file, 0, torch.Size([info.nbytes]), torch.uint8)

    async def _receive_all(self, incoming: Sequence[tuple[ShardInfo, Peer]], step: int) -> str:
        """Receive these shards from these members. Returns why they could not be written, or nothing."""
        tasks = [self.world.spawn(self._receive(info, source, step), SHARD) for info, source in incoming]
        problems = [await task for task in tasks]
        return next(filter(None, problems), "")

    async def _receive(self, info: ShardInfo, source: Peer, step: int) -> str:
        """Receive one shard. Returns why it could not be written, or nothing. All parts are taken in either case."""
        copy = self.store.copy_of(info, self._path(step))
        with self._waiting(f"receiving the checkpoint from {source}") as wait:

            def show(progress: TransferProgress) -> None:
                wait.text = f"receiving the checkpoint from {source}: {size(progress.nbytes)} of {size(info.nbytes)}"

            await fetch(self.world, copy, [source], tag=self._shard_tag(info, step), on_progress=show)
        self.store.end_copy(info)
        return "" if copy.error is None else cannot_write(self.world.me, copy.error)

    @contextmanager
    def _waiting(self, text: str) -> Iterator[_Wait]:
        wait = _Wait(text)
        self._waits.append(wait)
        try:
            yield wait
        finally:
            self._waits.remove(wait)

    @contextmanager
    def _reporting_waits(self) -> Iterator[None]:
        async def report() -> None:
            shown = ""
            while True:
                await self.world.sleep(REPORT_S)
                if self._waits and self._waits[-1].text != shown:
                    shown = self._waits[-1].text
                    self.on_wait(shown)

        task = self.world.spawn(report(), "waiting")
        try:
            yield
        finally:
            task.cancel()

    def _path(self, step: int) -> Path:
        return checkpoint.step_folder(self.store.root / self.version.name, step)

    def _tag(self, kind: str, step: int) -> Tag:
        return Tag(kind, part=(self.epoch, step))

    def _shard_tag(self, info: ShardInfo, step: int) -> Tag:
        return Tag(SHARD, self.since, (self.epoch, step, info.peer))


def _info(header: Mapping[str, Any], peer: Peer, step: int, *, source: Peer) -> ShardInfo:
    """The description of `peer`'s shard in a `header` from `source`."""
    with suppress(KeyError, ValueError, ValidationError):
        (info,) = [info for info in _INFOS.validate_python(header["shards"]) if info.peer == peer]
        if info.file == checkpoint.shard_name(peer) and isinstance(header["meta"], dict):
            return info
    raise BadMessage(source, step, f"{HEADER}: not readable")


class ReplicatingSaver(Saver):
    """A `Saver` that also copies each checkpoint to other members.

    Args:
        on_begin: called with each checkpoint's step and start time, before it is replicated.
    """

    all_or_nothing = False

    def __init__(
        self,
        world: World,
        parts: Parts,
        replicator: Replicator,
        on_saved: OnSaved,
        on_begin: Callable[[int, float], None],
    ) -> None:
        folder = replicator.store.root / replicator.version.name
        super().__init__(world, replicator.job, parts, folder, on_saved)
        self._replicator = replicator
        self._on_begin = on_begin
        self.settles = False  # or `save` would wait for the copies of the previous checkpoint
        self._began: dict[int, float] = {}
        """The start times of the checkpoints that are pending."""

    async def save(
        self, step: int, progress: Mapping[str, Any], *, counted: bool = True, model: nn.Module | None = None
    ) -> None:
        most_pending = MOST_PENDING if self._replicator.version.rounds(step) else 1
        if len(self._began) >= most_pending or step in self._began:
            await self.flush()
        self._began[step] = self._world.now()
        await self._mixing.settle()
        await super().save(step, progress, counted=counted, model=model)
        self._replicator.paced_steps.add(step)

    async def flush(self) -> None:
        self._replicator.paced_steps.clear()
        await super().flush()

    def _write(self, step: int) -> dict[str, Any]:
        tensors, scalars, meta = self._shard(step)
        return self._replicator.write(step, {**tensors, **scalars}, meta)

    async def _commit_all(self, step: int, own_report: dict[str, Any], counted: bool) -> Path | str:
        self._on_begin(step, self._began[step])
        result = await self._replicator.replicate(step, own_report | {"meta": self._manifest_meta(step)})
        del self._began[step]
        return result
