"""The checkpoints of a pooled run that one member has on its disk.

    RUN/replicas/PEER/VERSION/step-00000100/    a member's own shard and its copies of others', as in any checkpoint
    RUN/checkpoints/step-00000100/              hard links to those that are complete on this machine

`shoal.elastic.stages.replication` copies them between members.
"""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import torch
from pydantic import TypeAdapter

from shoal.core.state import checkpoint, rotation, soundness
from shoal.core.state.checkpoint import Found, ShardInfo
from shoal.core.world import Peer
from shoal.elastic.contents import ContentPart, Download, Item
from shoal.elastic.stages.resharding import Held, Shard, Version
from shoal.models import weight_files
from shoal.runtime.loop.folder import RunFolder
from shoal.runtime.loop.history import History
from shoal.runtime.loop.resume_checks import refuse_other_job, trained_by

CONFIRMED = "confirmed"
_VERSION = TypeAdapter(Version)


class ShardCopy(Download):
    """Another member's shard, which one holder at a time sends in order. It is written straight into `folder`."""

    def __init__(self, info: ShardInfo, folder: Path, with_room: Callable[[Callable[[], None]], None]) -> None:
        self._info = info
        self.folder = folder
        self._with_room = with_room
        super().__init__(folder)

    def clear(self) -> None:
        super().clear()
        self._copy = checkpoint.Copy(self.folder, self._info)

    def can_go_on(self, info: ShardInfo, folder: Path) -> bool:
        return (info, folder) == (self._info, self.folder) and folder.exists()

    def begin(self, items: Sequence[Item]) -> None:
        if [*items] != [Item(self._info.sha256, self._info.nbytes)]:
            raise ValueError(f"not the shard of {self._info.peer}")
        super().begin(items)

    def _write(self, part: ContentPart, raw: torch.Tensor) -> None:
        try:
            self._with_room(partial(self._copy.append, raw))
        except checkpoint.DamagedError as error:
            self.clear()
            raise ValueError(error.problem) from None

    def damaged_by(self) -> None:
        """Nothing to check here: the digest is checked when the last part is written."""


class CheckpointStore:
    """The checkpoints that one member has on its disk."""

    def __init__(self, folder: RunFolder, me: Peer, history: History) -> None:
        self.root = folder.replicas(me)
        self._published = folder.checkpoints
        self._job = history.job
        self._watch = history.watch
        self._spilled = self.root / "live" / "shard"
        self._checkpoints: dict[tuple[str, int], tuple[Found, Held]] = {}
        self._copies: dict[Peer, ShardCopy] = {}
        """Writer → the unfinished copy of its shard."""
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
                    stored = checkpoint.find(folder, step)
                    self._add(stored)
                    if (stored.path / CONFIRMED).exists():
                        self.confirmed = max(self.confirmed, step)
        known = max((step for _, step in self._checkpoints), default=-1)
        if resume:
            for step in reversed(checkpoint.committed(self._published)):
                with suppress(checkpoint.DamagedError):
                    if step > known and (stored := checkpoint.find(self._published, step)).is_resumable:
                        self._adopt(stored)
        for stored, _ in self._checkpoints.values():
            settings = trained_by(self._job)
            refuse_other_job(stored.meta.get("trained_by", settings), settings, where=str(stored.path))

    def held(self) -> list[Held]:
        return [held for _, held in self._checkpoints.values()]

    def metadata(self) -> list[Mapping[str, Any]]:
        """The metadata of each checkpoint."""
        return [stored.meta for stored, _ in self._checkpoints.values()]

    def newest(self) -> Found | None:
        return max((stored for stored, _ in self._checkpoints.values()), key=lambda each: each.step, default=None)

    def find(self, version: Version, step: int) -> Found:
        """A checkpoint that is among those `held`."""
        return self._checkpoints[version.name, step][0]

    def published(self, step: int) -> Path:
        """The user-facing path of a checkpoint that is complete on this disk."""
        return checkpoint.step_folder(self._published, step)

    def shards(self, version: Version, step: int) -> dict[Peer, Shard]:
        """The local shards of this checkpoint. Their tensors are read lazily."""
        stored, held = self._checkpoints.get((version.name, step), (None, None))
        if stored is None or held is None:
            return {}
        return {peer: lazy(stored.path / stored.shards[peer].file) for peer in held.shards}

    def commit(self, version: Version, step: int, infos: Sequence[ShardInfo], meta: Mapping[str, Any]) -> Path:
        """Commit a checkpoint whose local files are all written. Returns its user-facing path."""
        folder = self.root / version.name
        checkpoint.step_folder(folder, step).mkdir(parents=True, exist_ok=True)
        checkpoint.commit(folder, step, infos, {**meta, "version": asdict(version)})
        stored = checkpoint.find(folder, step)
        if len(self._add(stored).shards) < len(stored.shards):
            return stored.path
        public = self.published(step)
        _link(stored, public)
        stay = rotation.staying(self._published, self._job.run.keep, self._job.run.keep_older)
        for older in {*checkpoint.committed(self._published)} - stay:
            checkpoint.withdraw(self._published, older)
        return public

    def copy_of(self, info: ShardInfo, folder: Path) -> ShardCopy:
        """The copy of a shard into `folder`: the one that a failure has interrupted, or a new one."""
        copy = self._copies.get(info.peer)
        if copy is None or not copy.can_go_on(info, folder):
            copy = self._copies[info.peer] = ShardCopy(info, folder, self.with_room)
        return copy

    def end_copy(self, info: ShardInfo) -> None:
        self._copies.pop(info.peer, None)

    def with_room[T](self, write: Callable[[], T]) -> T:
        """Call `write`; if the disk is full, again after deleting older checkpoints."""
        return rotation.with_room(self._published, write, self._watch.history)

    def discard(self, version: Version, step: int) -> None:
        """Delete the files of a checkpoint that could not be stored."""
        self._checkpoints.pop((version.name, step), None)
        shutil.rmtree(checkpoint.step_folder(self.root / version.name, step), ignore_errors=True)

    def confirm(self, version: Version, step: int) -> None:
        """Mark a checkpoint as replicated, and delete the earlier ones but for those that a return may need."""
        stored = self._checkpoints[version.name, step][0]
        kept = stored.path
        (kept / CONFIRMED).touch()
        self.confirmed = max(self.confirmed, step)
        replicated = {key[1] for key, (found, _) in self._checkpoints.items() if (found.path / CONFIRMED).exists()}
        history = soundness.in_meta(stored.meta)
        sound = (
            ()
            if history is None
            else (rotation.last_sound(replicated, history), rotation.next_sound(replicated, history))
        )
        self._checkpoints = {
            key: entry
            for key, entry in self._checkpoints.items()
            if key[1] > step or (key[1] < step and key[1] in sound) or entry[0].path == kept
        }
        remaining = {stored.path for stored, _ in self._checkpoints.values()}
        remaining |= {path for path in kept.parent.glob("step-*") if path.name > kept.name}  # yet to be replicated
        for path in [path for path in self.root.glob("*/step-*") if path not in remaining]:
            shutil.rmtree(path, ignore_errors=True)
            with suppress(OSError):  # the version has other steps
                path.parent.rmdir()

    def spill(self, shard: Shard) -> Shard:
        """Move `shard` to a file, which lasts until `drop_spilled`. It stays in memory if the disk is full."""
        try:
            info = checkpoint.write_shard(self._spilled, 0, "mine", *tensors_and_scalars(shard), {})
        except OSError:
            return shard
        return lazy(checkpoint.step_folder(self._spilled, 0) / info.file)

    def drop_spilled(self) -> None:
        shutil.rmtree(self._spilled.parent, ignore_errors=True)

    def _add(self, stored: Found) -> Held:
        version = _version_of(stored)
        whole: list[Peer] = []
        for peer in sorted(stored.shards):
            with suppress(checkpoint.DamagedError):  # or on other machines only
                checkpoint.shard_file(stored, peer)
                whole.append(peer)
        held = Held(version=version, step=stored.step, shards=tuple(whole), saved=True)
        self._checkpoints[version.name, stored.step] = stored, held
        return held

    def _adopt(self, stored: Found) -> None:
        folder = self.root / _version_of(stored).name
        _link(stored, checkpoint.step_folder(folder, stored.step))
        self._add(checkpoint.find(folder, stored.step))


def _version_of(stored: Found) -> Version:
    if "version" in stored.meta:
        return _VERSION.validate_python(stored.meta["version"])
    name = "".join(info.sha256[:4] for info in stored.shards.values())[:32]  # of a run with fixed membership
    return Version.of(name, dict.fromkeys(stored.shards, ()), equal=False)


def _link(stored: Found, to: Path) -> None:
    """Link the files of `stored` into the folder `to` atomically, unless a checkpoint is there already."""
    aside = to.with_name(f".{secrets.token_hex(4)}.part")
    aside.mkdir(parents=True)
    try:
        for name in (checkpoint.MANIFEST, *(info.file for info in stored.shards.values())):
            try:
                os.link(stored.path / name, aside / name)
            except FileNotFoundError:
                continue
            except OSError:  # the file system has no hard links
                shutil.copyfile(stored.path / name, aside / name)
        if to.exists() and not (to / checkpoint.MANIFEST).exists():
            shutil.rmtree(to, ignore_errors=True)
        with suppress(OSError):  # another worker of this machine was first
            aside.rename(to)
    finally:
        shutil.rmtree(aside, ignore_errors=True)


def tensors_and_scalars(shard: Shard) -> tuple[dict[str, torch.Tensor], dict[str, checkpoint.Scalar]]:
    scalars = {key: value for key, value in shard.items() if isinstance(value, int | float)}
    stored = {key: value for key, value in shard.items() if not isinstance(value, int | float)}
    tensors = {key: value.read() if isinstance(value, weight_files.Stored) else value for key, value in stored.items()}
    return tensors, scalars


def lazy(file: Path) -> Shard:
    """The shard in `file`."""
    return {**weight_files.index(file), **checkpoint.scalars_in(file)}
