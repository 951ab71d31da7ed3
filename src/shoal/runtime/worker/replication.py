"""Checkpoints of a pooled run, copied to other members while training goes on.

    RUN/replicas/PEER/VERSION/step-00000100/    a member's own shard and its copies of others', as in any checkpoint
    RUN/checkpoints/step-00000100/              hard links to those that are complete on this machine

Every member gets all shards of an adapter, and of the last checkpoint. Otherwise each shard has one copy, on the next
machine. A checkpoint is *confirmed* once every member has stored what it was sent; only then are older ones deleted.
"""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from pydantic import TypeAdapter, ValidationError

from shoal.core.decisions import read, to_payload
from shoal.core.state import checkpoint
from shoal.core.state.checkpoint import Found, ShardInfo
from shoal.core.world import Peer, Tag, Work, World, dense
from shoal.errors import BadMessage, UserError
from shoal.job import Job
from shoal.models import weight_files
from shoal.runtime.worker.census import TRANSFER_S, gather
from shoal.runtime.worker.checkpointing import Saver
from shoal.runtime.worker.folder import RunFolder
from shoal.runtime.worker.resharding import Held, Shard, Version
from shoal.runtime.worker.resume_checks import manifest_meta, refuse_other_job, trained_by
from shoal.runtime.worker.setup import Parts
from shoal.runtime.worker.spares import among

HEADER, PIECE, STORED = "replica-header", "replica-piece", "replica-stored"
PIECE_BYTES = 1 << 18
"""A training message waits for at most one piece: 0.1 s at 20 Mbit/s."""
BACKGROUND = -1
CONFIRMED = "confirmed"
_VERSION, _INFOS = TypeAdapter(Version), TypeAdapter(list[ShardInfo])
DISK = Work("replica", lane="to_host", slow=True)


class Store:
    """The checkpoints that one member has on its disk."""

    def __init__(self, folder: RunFolder, me: Peer, job: Job) -> None:
        self.root, self._published, self._job = folder.replicas(me), folder.checkpoints, job
        self._spilled = self.root / "live" / "shard"
        self._found: dict[tuple[str, int], tuple[Found, Held]] = {}
        self.confirmed = 0
        """The last step that is known to have been replicated."""

    def open(self, *, resume: bool) -> None:
        """Read what earlier sessions have left; to `resume`, also a checkpoint that was not written by this member.

        Raises:
            UserError: it is of another job.
        """
        for folder in sorted(path for path in self.root.glob("*") if path.is_dir()):
            for step in checkpoint.committed(folder):
                with suppress(checkpoint.DamagedError):
                    self._add(found := checkpoint.find(folder, step))
                    self.confirmed = max(self.confirmed, step * (found.path / CONFIRMED).exists())
        known = max((step for _, step in self._found), default=-1)
        for step in reversed(checkpoint.committed(self._published)) if resume else ():
            with suppress(checkpoint.DamagedError):
                if step > known:
                    self._adopt(checkpoint.find(self._published, step))
        for found, _ in self._found.values():
            now = trained_by(self._job)
            refuse_other_job(found.meta.get("trained_by", now), now, where=str(found.path))

    def held(self) -> list[Held]:
        return [held for _, held in self._found.values()]

    def shards(self, version: Version, step: int) -> dict[Peer, Shard]:
        """The local shards of this checkpoint. Their tensors are read lazily."""
        found, held = self._found.get((version.name, step), (None, None))
        if found is None or held is None:
            return {}
        return {peer: lazy(found.path / found.shards[peer].file) for peer in held.shards}

    def commit(self, version: Version, step: int, infos: Sequence[ShardInfo], meta: Mapping[str, Any]) -> Path:
        """Commit a checkpoint whose local files are all written. Returns its user-facing path."""
        folder = self.root / version.name
        checkpoint.step_folder(folder, step).mkdir(parents=True, exist_ok=True)
        checkpoint.commit(folder, step, infos, {**meta, "version": asdict(version)})
        found = checkpoint.find(folder, step)
        if len(self._add(found).shards) < len(found.shards):
            return found.path
        _link(found, public := checkpoint.step_folder(self._published, step))
        for older in checkpoint.committed(self._published)[: -self._job.run.keep]:
            checkpoint.withdraw(self._published, older)
        return public

    def confirm(self, version: Version, step: int) -> None:
        """Every member has committed this checkpoint, so earlier ones are not needed."""
        kept = self._found[version.name, step][0].path
        (kept / CONFIRMED).touch()
        self.confirmed = max(self.confirmed, step)
        self._found = {key: one for key, one in self._found.items() if key[1] > step or one[0].path == kept}
        stay = {found.path for found, _ in self._found.values()}
        for path in [path for path in self.root.glob("*/step-*") if path not in stay]:
            shutil.rmtree(path, ignore_errors=True)
            with suppress(OSError):  # the version has other steps
                path.parent.rmdir()

    def spill(self, shard: Shard) -> Shard:
        """`shard` in a file, until `drop_spilled`; it stays in memory if the disk is full."""
        try:
            info = _write(self._spilled, 0, "mine", shard, {})
        except OSError:
            return shard
        return lazy(checkpoint.step_folder(self._spilled, 0) / info.file)

    def drop_spilled(self) -> None:
        shutil.rmtree(self._spilled.parent, ignore_errors=True)

    def _add(self, found: Found) -> Held:
        version, whole = _version_of(found), list[Peer]()
        for peer in sorted(found.shards):
            with suppress(checkpoint.DamagedError):  # or on other machines only
                checkpoint.shard_file(found, peer)
                whole.append(peer)
        held = Held(version=version, step=found.step, shards=tuple(whole), saved=True)
        self._found[version.name, found.step] = found, held
        return held

    def _adopt(self, found: Found) -> None:
        folder = self.root / _version_of(found).name
        _link(found, checkpoint.step_folder(folder, found.step))
        self._add(checkpoint.find(folder, found.step))


def _version_of(found: Found) -> Version:
    if "version" in found.meta:
        return _VERSION.validate_python(found.meta["version"])
    name = "".join(info.sha256[:4] for info in found.shards.values())[:32]  # of a run with fixed membership
    return Version.of(name, dict.fromkeys(found.shards, ()), equal=False)


def _link(found: Found, to: Path) -> None:
    """The files of `found` appear in the folder `to` all at once, unless a checkpoint is there already."""
    aside = to.with_name(f".{secrets.token_hex(4)}.part")
    aside.mkdir(parents=True)
    try:
        for name in (checkpoint.MANIFEST, *(info.file for info in found.shards.values())):
            try:
                os.link(found.path / name, aside / name)
            except FileNotFoundError:
                continue
            except OSError:  # the file system has no hard links
                shutil.copyfile(found.path / name, aside / name)
        if to.exists() and not (to / checkpoint.MANIFEST).exists():
            shutil.rmtree(to, ignore_errors=True)
        with suppress(OSError):  # another worker of this machine was first
            aside.rename(to)
    finally:
        shutil.rmtree(aside, ignore_errors=True)


def _write(folder: Path, step: int, peer: Peer, shard: Shard, meta: Mapping[str, Any]) -> ShardInfo:
    scalars = {key: value for key, value in shard.items() if isinstance(value, int | float)}
    stored = {key: value for key, value in shard.items() if not isinstance(value, int | float)}
    tensors = {key: value.read() if isinstance(value, weight_files.Stored) else value for key, value in stored.items()}
    return checkpoint.write_shard(folder, step, peer, tensors, scalars, meta)


def lazy(file: Path) -> Shard:
    """The shard in `file`."""
    return {**weight_files.index(file), **checkpoint.scalars_in(file)}


def to_all(job: Job, step: int) -> bool:
    """Whether every member gets all shards of this checkpoint."""
    return job.model.adapt.name != "none" or step >= job.run.steps


def targets(writers: Sequence[Peer], hosts: Mapping[Peer, str], *, everywhere: bool) -> dict[Peer, list[Peer]]:
    """Writer → the members that get its shard: all others, or the next one, on another host if there is one."""
    members, found = sorted(hosts), dict[Peer, list[Peer]]()
    for writer in writers:
        at = members.index(writer)
        others = members[at + 1 :] + members[:at]
        found[writer] = others if everywhere else sorted(others, key=lambda peer: hosts[peer] == hosts[writer])[:1]
    return found


@dataclass(frozen=True, slots=True)
class _Stored:
    """A member's report on one checkpoint: why it could not store its copies, or nothing."""

    problem: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Replicator:
    """Replicates the checkpoints of one `version` among the members of one epoch.

    Args:
        writers: the members that have a shard.
        hosts: of all members.
    """

    world: World
    job: Job
    store: Store
    version: Version
    writers: tuple[Peer, ...]
    hosts: Mapping[Peer, str]
    epoch: int

    def write(self, step: int, shard: Shard, meta: Mapping[str, Any]) -> dict[str, Any]:
        """Write this member's live `shard`. Returns the argument for `replicate`."""
        try:
            info = _write(self.store.root / self.version.name, step, self.world.me, shard, {"job": meta["trained_by"]})
        except OSError as error:
            return {"problem": _cannot_write(self.world.me, error)}
        return {"shards": [asdict(info)], "meta": meta}

    async def replicate(self, step: int, mine: Mapping[str, Any]) -> Path | str:
        """Called by all members. Returns the checkpoint's folder, or why there is none.

        Args:
            mine: of a writer, its ``"shards"`` and the manifest's ``"meta"``, or its ``"problem"``.
        """
        world, members = self.world, sorted(self.hosts)
        for peer in members if world.me in self.writers else ():
            if peer != world.me:
                await world.send(peer, self._tag(HEADER, step), to_payload(mine, counted=False))
        headers = {peer: mine if peer == world.me else await self._header(peer, step) for peer in self.writers}
        if failed := [str(header["problem"]) for header in headers.values() if "problem" in header]:
            return failed[0]
        infos = {peer: _info(header, peer, step) for peer, header in headers.items()}
        goes_to, path = targets(self.writers, self.hosts, everywhere=to_all(self.job, step)), self._path(step)
        sends = [world.spawn(self._send(infos[world.me], to, step), PIECE) for to in goes_to.get(world.me, ())]
        receiving = [peer for peer, to in goes_to.items() if world.me in to]
        problems = [await task for task in [world.spawn(self._receive(infos[p], step), PIECE) for p in receiving]]
        for send in sends:
            await send
        if not (problem := next(filter(None, problems), "")):
            commit = partial(self.store.commit, self.version, step, [*infos.values()], headers[self.writers[0]]["meta"])
            try:
                path = await world.run(commit, DISK, timing=path)
            except OSError as error:
                problem = _cannot_write(world.me, error)
        stored = await gather(
            among(world, tuple(members)), self._tag(STORED, step), _Stored(problem), within=TRANSFER_S
        )
        if problem := next(filter(None, (one.problem for one in stored.values())), ""):
            return problem
        with suppress(OSError):
            await world.run(partial(self.store.confirm, self.version, step), DISK)
        return path

    async def _header(self, writer: Peer, step: int) -> dict[str, Any]:
        return read(await self.world.recv(self._tag(HEADER, step), source=writer, within=TRANSFER_S), {})

    async def _send(self, info: ShardInfo, to: Peer, step: int) -> None:
        file = weight_files.Stored(self._path(step) / info.file, 0, torch.Size([info.nbytes]), torch.uint8)
        for start in range(0, info.nbytes, PIECE_BYTES):
            piece = await self.world.run(partial(file.elements, start, min(info.nbytes, start + PIECE_BYTES)), DISK)
            await self.world.send(to, self._tag(PIECE, step), dense(piece), priority=BACKGROUND)

    async def _receive(self, info: ShardInfo, step: int) -> str:
        """Returns why the copy could not be written, or nothing. All pieces are taken in either case."""
        world, problem = self.world, ""
        copy = checkpoint.Copy(self._path(step), info)
        for start in range(0, info.nbytes, PIECE_BYTES):
            message = await world.recv(self._tag(PIECE, step), source=info.peer, within=TRANSFER_S)
            piece = message.one(torch.empty(min(PIECE_BYTES, info.nbytes - start), dtype=torch.uint8), finite=False)
            try:
                await (world.sleep(0.0) if problem else world.run(partial(copy.append, piece), DISK))
            except OSError as error:
                problem = _cannot_write(world.me, error)
            except checkpoint.DamagedError as error:
                raise BadMessage(info.peer, step, f"{PIECE}: {error.problem}") from None
        return problem

    def _path(self, step: int) -> Path:
        return checkpoint.step_folder(self.store.root / self.version.name, step)

    def _tag(self, kind: str, step: int) -> Tag:
        return Tag(kind, part=(self.epoch, step))


def _info(header: Mapping[str, Any], peer: Peer, step: int) -> ShardInfo:
    try:
        (info,) = _INFOS.validate_python(header["shards"])
        if (info.peer, info.file) == (peer, checkpoint.shard_name(peer)) and isinstance(header["meta"], dict):
            return info
    except (KeyError, ValueError, ValidationError):
        pass
    raise BadMessage(peer, step, f"{HEADER}: not readable")


def _cannot_write(peer: Peer, error: OSError | UserError) -> str:
    return f"{peer} cannot write: {getattr(error, 'strerror', None) or error}"


class ReplicatingSaver(Saver):
    """A `Saver` that also copies each checkpoint to other members.

    Args:
        on_begin: called with each checkpoint's step and start time, before it is replicated.
    """

    def __init__(
        self,
        world: World,
        parts: Parts,
        replicator: Replicator,
        on_whole: Callable[[int, Path], None],
        on_problem: Callable[[int, str], None],
        on_begin: Callable[[int, float], None],
    ) -> None:
        folder = replicator.store.root / replicator.version.name
        super().__init__(world, replicator.job, parts, folder, on_whole, on_problem)
        self._replicator, self._on_begin = replicator, on_begin

    async def save(self, step: int, *, counted: bool = True) -> None:
        self._began = self._world.now()
        await super().save(step, counted=counted)

    async def _commit_all(self, step: int, mine: dict[str, Any], counted: bool) -> Path | str:
        self._on_begin(step, self._began)
        meta = manifest_meta(self._job, self._corpus, self._frozen)
        return await self._replicator.replicate(step, mine | {"meta": meta})
