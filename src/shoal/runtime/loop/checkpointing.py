"""Checkpointing: every peer writes a shard, and the leader commits the checkpoint once all shards exist.

Communication is drained first, so a checkpoint holds only parameters, optimizer state and synchronisation state. The
learning rate, the data position and all random numbers are functions of the step.

In an elastic run of whole models any one shard is enough to go on, so no member depends on another (`ReplicaSaver`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from shoal.core import inputs
from shoal.core.decisions import decide_at_leader, validated
from shoal.core.state import checkpoint, merge, rotation, snapshot, soundness
from shoal.core.state.soundness import Soundness
from shoal.core.world import Peer, Tag, Task, Work, World
from shoal.job import Job
from shoal.job.migrations import OTHER_TOKENS
from shoal.mixing import mixing_of
from shoal.runtime.loop.resume_checks import manifest_meta, refuse_other_base, refuse_other_job, trained_by
from shoal.runtime.step.setup import Parts

WHOLE = "checkpoint-whole"
PROGRESS = "checkpoint-progress"
OnSaved = Callable[[int, Path | str], None]
"""Called with a checkpoint's step, and its folder or the reason why it has failed."""


class Saver:
    """Writes and loads this worker's checkpoints.

    Args:
        parts: must have a model. What its trainer has learned is saved too, for a resume with the same workers.
        folder: the run's checkpoint folder, shared by all peers or on each peer's own disk.
        on_saved: called at every peer for each checkpoint. After a failure, `problem` keeps the reason until the next
            success, and an older checkpoint is deleted to free space.
    """

    all_or_nothing = True
    """Whether a checkpoint fails at all of `peers` if it fails at one."""

    def __init__(self, world: World, job: Job, parts: Parts, folder: Path, on_saved: OnSaved) -> None:
        assert parts.loaded is not None
        self._world = world
        self._job = job
        self._model = parts.loaded.model
        self._blocks = parts.trainer.blocks
        self.peers = world.peers
        """The peers that commit a checkpoint together."""
        self._mixing = parts.mixing
        self._folder = folder
        self._on_saved = on_saved
        self._trainer = parts.trainer
        self.problem = ""
        self._corpus = parts.corpus
        self._frozen = parts.loaded.frozen
        self.extra_meta: Callable[[int], Mapping[str, Any]] = lambda step: {}
        """Step → extra shard metadata, which `load_alone` returns."""
        self.settles = True
        """Whether communication is drained before saving, which makes workers wait for each other."""
        self._pending: Task[None] | None = None
        self._saved = self._confirmed = -1
        self._progress: dict[int, Mapping[str, Any]] = {}
        """For each checkpoint's manifest, which is written later."""
        self._replacement: nn.Module | None = None

    def offers(self) -> list[int]:
        """Steps that this peer can resume from, with its own shard or with other peers' shards on this disk.

        Raises:
            DamagedError: checkpoints exist, but none is usable.
        """
        steps = checkpoint.offers(self._folder, peers=self._world.peers, mine=self._world.me)
        if not steps and checkpoint.committed(self._folder):
            why = "; ".join(checkpoint.damages(self._folder))
            hint = "restore the missing files, or start a new run without --resume"
            raise checkpoint.DamagedError(
                f"no complete checkpoint to resume from: {why}", file=str(self._folder), hint=hint
            )
        return steps

    def notes(self, step: int) -> list[str]:
        """Warnings for a user who resumes from the checkpoint of `step`."""
        notes = [f"skipped {why}" for why in checkpoint.damages(self._folder, after=step)]
        record = inputs.record_in(self._job.inputs)
        meta = checkpoint.find(self._folder, step).meta
        corpus = meta.get("corpus", self._corpus)
        is_described = meta.get(OTHER_TOKENS) or (record and corpus == record.earlier_digest)  # by the launcher
        if corpus != self._corpus and not is_described:
            notes.append("the data has changed since that checkpoint: the run continues with the current data")
        return notes

    async def save(
        self, step: int, progress: Mapping[str, Any], *, counted: bool = True, model: nn.Module | None = None
    ) -> None:
        """Write the state after `step` steps. Returns once this shard is on disk; the commit runs in the background.

        Args:
            progress: `History.meta_at`, which is recorded in the manifest.
            counted: as for `decide_at_leader`.
            model: its values are written in place of the worker's own.
        """
        self._progress[step] = progress
        self._replacement = model
        if self.settles:
            await self.flush()
            await self._mixing.settle()
        try:
            async with self._trainer.hosted.updates_paused():
                own_report = await self._world.run(
                    lambda: self._write(step), Work("checkpoint", lane="to_host", slow=True)
                )
        except OSError as error:
            own_report = self._failed(error)
        self._saved = step
        self._pending = self._world.spawn(self._confirm(step, own_report, counted, self._pending), "checkpoint")

    @property
    def interrupted(self) -> bool:
        """Whether the last checkpoint is still uncommitted. Meaningful once its tasks have been cancelled."""
        return self._pending is not None and self._confirmed != self._saved

    async def flush(self) -> None:
        """Wait until the last checkpoint is committed."""
        if self._pending is not None:
            await self._pending
            self._pending = None

    def load(self, step: int) -> None:
        """Restore the state after `step` steps: from this peer's shard if the devices, the partition and the
        synchronisation are unchanged, and otherwise by merging all shards.

        Raises:
            UserError: the checkpoint is of another model or job; names the first difference.
        """
        stored = checkpoint.find(self._folder, step)
        me = self._world.me
        refuse_other_base(stored.meta, self._frozen, self._job)
        shard = checkpoint.read_shard(stored, me if me in stored.shards else min(stored.shards))
        names = merge.names_of(snapshot.capture(self._model, self._blocks)[0])
        same_way = refuse_other_job(shard.meta.get("job", {}), trained_by(self._job), where=str(self._folder))
        same_devices = sorted(stored.shards) == sorted(self._world.peers)
        if same_devices:
            self._trainer.restore_tuned_state(shard.meta.get("learned", {}))
        same_way = same_way and shard.meta.get("elsewhere", []) == self._remote_state()
        if same_way and same_devices and names == merge.names_of(shard.tensors):
            snapshot.restore(self._model, self._blocks, shard.tensors, shard.scalars)
            return
        tensors, scalars = merge.merged(stored, names, fields=self._merged_fields())
        snapshot.restore(self._model, self._blocks, tensors, scalars)
        self._world.event("merged", step=step, shards=len(stored.shards))

    def _merged_fields(self) -> set[str]:
        """What this run's algorithm takes from a checkpoint of another plan or algorithm."""
        fields = set[str](merge.KEPT)
        if self._mixing.traits.has_global_model:
            fields |= {"mixing", "mixing-number"}
        if not any(mixing_of(self._mixing, block).traits.owns_optimizer for block in self._blocks):
            fields -= set(merge.OWN_MOMENTS)
        return fields

    def meta_at(self, step: int) -> Mapping[str, Any]:
        """The metadata in the manifest of the checkpoint of `step`."""
        return checkpoint.find(self._folder, step).meta

    def load_alone(self, mark: str) -> tuple[int, Mapping[str, Any]] | None:
        """Restore the newest shard on this disk, preferably this peer's. Other members supply any newer state.

        Args:
            mark: a key in the metadata of a member's shard. A shard without it is of a run with fixed membership, and
                may hold only a part of the state, so all shards are merged.

        Returns:
            The shard's step and metadata, or None if there is no checkpoint.

        Raises:
            UserError: it is of another model or job.
        """
        me = self._world.me
        for step in reversed(checkpoint.committed(self._folder)):
            stored = checkpoint.find(self._folder, step)
            if not stored.is_resumable:
                continue
            refuse_other_base(stored.meta, self._frozen, self._job)
            for peer in sorted(stored.shards, key=lambda peer: (peer != me, peer)):
                with suppress(checkpoint.DamagedError):  # or on another peer's disk
                    shard = checkpoint.read_shard(stored, peer)
                    if mark not in shard.meta:
                        self.load(step)
                        return step, shard.meta
                    refuse_other_job(shard.meta.get("job", {}), trained_by(self._job), where=str(self._folder))
                    self._trainer.hosted.allocate(merge.names_of(shard.tensors))
                    snapshot.restore(self._model, self._trainer.blocks, shard.tensors, shard.scalars)
                    return step, shard.meta
        return None

    def go_solo(self) -> None:
        """Commit later checkpoints without the other peers, which have left or failed, and abandon a pending one."""
        self.peers = (self._world.me,)
        self.settles = False
        self._pending = None

    def _write(self, step: int) -> dict[str, Any]:
        """Write this peer's shard and return its description for the leader."""
        info = checkpoint.write_shard(self._folder, step, self._world.me, *self._shard(step))
        return {"shards": [asdict(info)]}

    def _shard(self, step: int) -> tuple[dict[str, Tensor], dict[str, checkpoint.Scalar], dict[str, Any]]:
        """The tensors, scalars and metadata of this peer's shard."""
        tensors, scalars = snapshot.capture(self._model, self._blocks)
        if (model := self._replacement) is not None:
            named = (*model.named_parameters(), *model.named_buffers())
            values = {f"{snapshot.MODEL}/{name}": tensor.detach() for name, tensor in named}
            tensors = {key: values.get(key, tensor) for key, tensor in tensors.items()}
        for key, value in self._trainer.hosted.backups().items():
            if isinstance(value, Tensor):
                tensors[key] = value
            else:
                scalars[key] = value
        meta = {"job": trained_by(self._job), "learned": self._trainer.tuned_state(), **self.extra_meta(step)}
        if names := self._remote_state():
            meta["elsewhere"] = names
        return tensors, scalars, meta

    def _remote_state(self) -> list[str]:
        """Local parameters whose optimizer state is on another peer."""
        return sorted(piece.name for block in self._blocks if not block.stepped_here for piece in block.spec.slices)

    def _failed(self, error: OSError) -> dict[str, Any]:
        return {"problem": cannot_write(self._world.me, error)}

    async def _confirm(self, step: int, own_report: dict[str, Any], counted: bool, before: Task[None] | None) -> None:
        if before is not None:
            await before
        result = await self._commit_all(step, own_report, counted)
        self._confirmed = step
        self.problem = "" if isinstance(result, Path) else result
        self._on_saved(step, result)

    async def _commit_all(self, step: int, own_report: dict[str, Any], counted: bool) -> Path | str:
        """Returns the checkpoint's folder, or why there is none."""
        peers = self.peers
        committed = False
        self._progress[step] = await decide_at_leader(  # only the leader has all workers' losses
            self._world, peers, Tag(PROGRESS, step), self._progress[step], lambda each: each[0], counted=False
        )

        def decide(reports: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
            nonlocal committed
            if failed := [report for report in reports if "problem" in report]:
                return {**failed[0], "oldest": rotation.expendable(self._folder, self._soundness(step))[:1]}
            infos = [
                shard for peer, report in zip(peers, reports, strict=True) for shard in _shards(report, peer, step)
            ]
            try:
                committed = self._commit(step, infos)
            except OSError as error:
                return self._failed(error)
            return {"shards": [asdict(shard) for shard in infos]}

        decision = await decide_at_leader(self._world, peers, Tag(WHOLE, step), own_report, decide, counted=counted)
        if problem := str(decision.get("problem", "")):
            for gone in (step, *decision.get("oldest", ())):
                checkpoint.withdraw(self._folder, gone)
            return problem
        with suppress(OSError):  # only the local disk is affected; the other peers have the checkpoint
            if committed or self._commit(step, _shards(decision, peers[0], step)):
                await self._prune()
        return checkpoint.step_folder(self._folder, step)

    async def _prune(self) -> None:
        run = self._job.run
        prune = partial(rotation.prune, self._folder, run.keep, older=run.keep_older, mine=self._world.me)
        await self._world.run(prune, Work("prune", lane="to_host", slow=True))  # it hashes the newest shards

    def _commit(self, step: int, infos: Sequence[checkpoint.ShardInfo]) -> bool:
        """Write the manifest; False if the leader has already written it to a shared folder."""
        if (checkpoint.step_folder(self._folder, step) / checkpoint.MANIFEST).exists():
            return False
        checkpoint.commit(self._folder, step, infos, self._manifest_meta(step))
        return True

    def _manifest_meta(self, step: int) -> dict[str, Any]:
        return manifest_meta(self._job, self._corpus, self._frozen) | dict(self._progress[step])

    def _soundness(self, step: int) -> Soundness | None:
        return soundness.in_meta(self._progress[step])


class ReplicaSaver(Saver):
    """The `Saver` of a member that holds the whole model in an elastic run.

    A checkpoint consists of the shards that could be written. It fails only at a member that cannot write, and only
    that member deletes older checkpoints to make room.
    """

    all_or_nothing = False

    def _write(self, step: int) -> dict[str, Any]:
        return rotation.with_room(self._folder, partial(super()._write, step), self._soundness(step))

    async def _commit_all(self, step: int, own_report: dict[str, Any], counted: bool) -> Path | str:
        peers = self.peers
        path = checkpoint.step_folder(self._folder, step)

        def decide(reports: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
            written = {peer: report for peer, report in zip(peers, reports, strict=True) if "problem" not in report}
            return {"shards": [asdict(info) for peer in written for info in _shards(written[peer], peer, step)]}

        decision = await decide_at_leader(self._world, peers, Tag(WHOLE, step), own_report, decide, counted=counted)
        problem = str(own_report.get("problem", ""))
        try:
            commit = partial(self._commit, step, _shards(decision, peers[0], step))
            if not problem and rotation.with_room(self._folder, commit, self._soundness(step)):
                await self._prune()
        except OSError as error:
            problem = cannot_write(self._world.me, error)
        if not problem or (path / checkpoint.MANIFEST).exists():  # an earlier attempt, or a shared folder, has it
            return path
        if len(peers) == 1:  # otherwise the others may be committing this folder
            with suppress(OSError):
                checkpoint.withdraw(self._folder, step)
                newest = max(checkpoint.committed(self._folder), default=step)
                if newest > step:  # another worker of this machine got further, and may have pruned this step
                    return checkpoint.step_folder(self._folder, newest)
        return problem


def cannot_write(peer: Peer, error: OSError) -> str:
    return f"{peer} cannot write: {error.strerror or error}"


def _shards(report: Mapping[str, Any], peer: Peer, step: int) -> list[checkpoint.ShardInfo]:
    return validated(peer, Tag(WHOLE, step), list[checkpoint.ShardInfo], report.get("shards"))
