"""Checkpointing: every peer writes a shard, and the leader commits the checkpoint once all shards exist.

Communication is drained first, so a checkpoint holds only parameters, optimizer state and synchronisation state. The
learning rate, the data position and all random numbers are functions of the step.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from shoal.core.decisions import decide_at_leader
from shoal.core.state import checkpoint, merge, snapshot
from shoal.core.tasks import with_task
from shoal.core.world import Peer, Tag, Task, Work, World
from shoal.errors import BadMessage, UserError
from shoal.job import Job
from shoal.job.stored import with_implied
from shoal.mixing import traits_of
from shoal.runtime.worker.setup import Parts

WHOLE = "checkpoint-whole"

RETUNED = {(before, "gossip"): {"lr", "betas"} for before in ("all-reduce", "direct-all-reduce", "zero")}
"""Changes of synchronisation algorithm → the optimizer settings that may change too. Under gossip a worker steps with
its local gradient, for which a learning rate and betas tuned for all-reduce are seldom the best."""


class Saver:
    """Writes and loads this worker's checkpoints.

    Args:
        parts: must have a model. Adapted shares and thresholds are saved too, for a resume with the same workers.
        folder: the run's checkpoint folder, shared by all peers or on each peer's own disk.
        on_whole: called at every peer with the step and folder of each committed checkpoint.
        on_problem: called at every peer with the step and the reason when a checkpoint fails. `problem` keeps the
            reason until the next success. The oldest checkpoint is deleted to free space.
    """

    def __init__(
        self,
        world: World,
        job: Job,
        parts: Parts,
        folder: Path,
        on_whole: Callable[[int, Path], None],
        on_problem: Callable[[int, str], None],
    ) -> None:
        assert parts.loaded is not None
        self._world, self._job, self._model, self._blocks = world, job, parts.loaded.model, parts.trainer.blocks
        self._peers = world.peers
        self._mixing, self._folder, self._on_whole, self._trainer = parts.mixing, folder, on_whole, parts.trainer
        self._on_problem, self.problem = on_problem, ""
        self._corpus = parts.corpus
        self._frozen = parts.loaded.frozen
        self.more: Callable[[int], Mapping[str, Any]] = lambda step: {}
        """Step → extra shard metadata, which `load_alone` returns."""
        self.settles = True
        """Whether communication is drained before saving, which makes workers wait for each other."""
        self._pending: Task[None] | None = None
        self._saved = self._confirmed = -1

    def offers(self) -> list[int]:
        """Steps that this peer can resume from, with its own shard or with other peers' shards on this disk.

        Raises:
            DamagedError: checkpoints exist, but none is usable.
        """
        found = checkpoint.offers(self._folder, peers=self._world.peers, mine=self._world.me)
        if not found and checkpoint.committed(self._folder):
            why = "; ".join(checkpoint.damages(self._folder))
            hint = "restore the missing files, or start a new run without --resume"
            raise checkpoint.DamagedError(
                f"no complete checkpoint to resume from: {why}", file=str(self._folder), hint=hint
            )
        return found

    def notes(self, step: int) -> list[str]:
        """Warnings for a user who resumes from the checkpoint of `step`."""
        notes = [f"skipped {why}" for why in checkpoint.damages(self._folder, after=step)]
        if checkpoint.find(self._folder, step).meta.get("corpus", self._corpus) != self._corpus:
            notes.append("the data has changed since that checkpoint: the run continues with the current data")
        return notes

    async def save(self, step: int, *, counted: bool = True) -> None:
        """Write the state after `step` steps. Returns once this shard is on disk; the commit runs in the background.

        Args:
            counted: as for `decide_at_leader`.
        """
        if self.settles:
            await self.flush()
            await self._mixing.settle()
        try:
            async with self._trainer.still():
                mine = await self._world.run(lambda: self._write(step), Work("checkpoint", lane="to_host", slow=True))
        except OSError as error:
            mine = self._failed(error)
        self._saved = step
        self._pending = self._world.spawn(self._confirm(step, mine, counted, self._pending), "checkpoint")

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
        found, me = checkpoint.find(self._folder, step), self._world.me
        refuse_other_base(found.meta, self._frozen, self._job)
        shard = checkpoint.read_shard(found, me if me in found.shards else min(found.shards))
        mine = merge.names_of(snapshot.capture(self._model, self._blocks)[0])
        same_way = refuse_other_job(shard.meta.get("job", {}), trained_by(self._job), where=str(self._folder))
        same_devices = sorted(found.shards) == sorted(self._world.peers)
        if same_devices:
            self._trainer.keep(shard.meta.get("learned", {}))
        same_way = same_way and shard.meta.get("elsewhere", []) == self._remote_state()
        if same_way and same_devices and mine == merge.names_of(shard.tensors):
            snapshot.restore(self._model, self._blocks, shard.tensors, shard.scalars)
            return
        global_model = ("mixing", "mixing-number") if self._mixing.traits.federated else ()
        tensors, scalars = merge.merged(found, mine, fields=(*merge.KEPT, *global_model))
        snapshot.restore(self._model, self._blocks, tensors, scalars)
        self._world.event("merged", step=step, shards=len(found.shards))

    def load_alone(self) -> tuple[int, Mapping[str, Any]] | None:
        """Restore the newest shard on this disk, preferably this peer's. Other members supply any newer state.

        Returns:
            The shard's step and metadata, or None if there is no checkpoint.

        Raises:
            UserError: it is of another model or job.
        """
        me = self._world.me
        for step in reversed(checkpoint.committed(self._folder)):
            found = checkpoint.find(self._folder, step)
            refuse_other_base(found.meta, self._frozen, self._job)
            for peer in sorted(found.shards, key=lambda peer: (peer != me, peer)):
                with suppress(checkpoint.DamagedError):  # or on another peer's disk
                    shard = checkpoint.read_shard(found, peer)
                    refuse_other_job(shard.meta.get("job", {}), trained_by(self._job), where=str(self._folder))
                    self._trainer.hold(merge.names_of(shard.tensors))
                    snapshot.restore(self._model, self._trainer.blocks, shard.tensors, shard.scalars)
                    return step, shard.meta
        return None

    def go_solo(self) -> None:
        """Commit later checkpoints without the other peers, which have left or failed, and abandon a pending one."""
        self._peers, self.settles, self._pending = (self._world.me,), False, None

    def _write(self, step: int) -> dict[str, Any]:
        """Write this peer's shard and return its description for the leader."""
        tensors, scalars = snapshot.capture(self._model, self._blocks)
        for key, value in self._trainer.copies().items():
            if isinstance(value, Tensor):
                tensors[key] = value
            else:
                scalars[key] = value
        meta = {"job": trained_by(self._job), "learned": self._trainer.learned(), **self.more(step)}
        meta |= {"elsewhere": names} if (names := self._remote_state()) else {}
        info = checkpoint.write_shard(self._folder, step, self._world.me, tensors, scalars, meta)
        return {"shards": [asdict(info)]}

    def _remote_state(self) -> list[str]:
        """Local parameters whose optimizer state is on another peer."""
        return sorted(piece.name for block in self._blocks if not block.stepped_here for piece in block.spec.slices)

    def _failed(self, error: OSError) -> dict[str, Any]:
        return {"problem": f"{self._world.me} cannot write: {error.strerror or error}"}

    async def _confirm(self, step: int, mine: dict[str, Any], counted: bool, before: Task[None] | None) -> None:
        if before is not None:
            await before
        result = await self._commit_all(step, mine, counted)
        self._confirmed, self.problem = step, "" if isinstance(result, Path) else result
        if isinstance(result, Path):
            self._on_whole(step, result)
        else:
            self._on_problem(step, result)

    async def _commit_all(self, step: int, mine: dict[str, Any], counted: bool) -> Path | str:
        """Returns the checkpoint's folder, or why there is none."""
        peers, committed = self._peers, False

        def decide(told: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
            nonlocal committed
            if failed := [report for report in told if "problem" in report]:
                return {**failed[0], "oldest": checkpoint.committed(self._folder)[:-1][:1]}
            infos = [shard for peer, report in zip(peers, told, strict=True) for shard in _shards(report, peer, step)]
            try:
                committed = self._commit(step, infos)
            except OSError as error:
                return self._failed(error)
            return {"shards": [asdict(shard) for shard in infos]}

        told = await decide_at_leader(self._world, peers, Tag(WHOLE, step), mine, decide, counted=counted)
        if problem := str(told.get("problem", "")):
            for gone in (step, *told.get("oldest", ())):
                checkpoint.withdraw(self._folder, gone)
            return problem
        with suppress(OSError):  # only the local disk is affected; the other peers have the checkpoint
            if committed or self._commit(step, _shards(told, peers[0], step)):
                prune = partial(checkpoint.prune, self._folder, self._job.run.keep, mine=self._world.me)
                await self._world.run(prune, Work("prune", lane="to_host", slow=True))  # it hashes the newest shards
        return checkpoint.step_folder(self._folder, step)

    def _commit(self, step: int, infos: Sequence[checkpoint.ShardInfo]) -> bool:
        """Write the manifest; False if the leader has already written it to a shared folder."""
        if (checkpoint.step_folder(self._folder, step) / checkpoint.MANIFEST).exists():
            return False
        checkpoint.commit(self._folder, step, infos, manifest_meta(self._job, self._corpus, self._frozen))
        return True


def manifest_meta(job: Job, corpus: str, frozen: Mapping[str, str]) -> dict[str, Any]:
    """A checkpoint's metadata. `corpus` and `frozen` are digests, as in `Parts` and `LoadedJob`."""
    return {"job": job.name, "trained_by": trained_by(job), "corpus": corpus} | ({"frozen": frozen} if frozen else {})


def trained_by(job: Job) -> dict[str, Any]:
    """The settings that a run's state depends on. Steps, reports and deadlines may change on a resume."""
    job = with_task(job)
    tables = job.model_dump(mode="json", include={"model", "data", "batch", "optimizer", "mixing"})
    del tables["data"]["min_members"]
    if job.data.private and job.data.split is None:  # a member may return with other files
        tables["data"] |= {"files": [], "validation": None}
    if job.model.task != "dpo":
        del tables["model"]["dpo_beta"]
    if job.model.adapt.name == "none":
        del tables["model"]["adapt"]
    else:
        del tables["model"]["adapt"]["frozen"]  # a checkpoint has none of these weights
    if not job.model.local.wanted:
        del tables["model"]["local"]
    tables["run"] = {"seed": job.run.seed, "precision": job.run.precision}
    return tables


def refuse_other_job(saved: Mapping[str, Any], now: Mapping[str, Any], *, where: str) -> bool:
    """Refuse to resume with settings that differ from the checkpoint's, naming the first difference.

    The synchronisation algorithm (also between islands) and the topology may change, except those of parameter groups.
    `RETUNED` lists the optimizer settings that may change with them.

    Returns:
        Whether synchronisation is unchanged. Options of two different algorithms are not compared.
    """
    saved = {**with_implied(saved), "run": saved.get("run", {})}  # the state depends on no other key of that table
    before, after = saved.get("mixing", {}), now.get("mixing", {})
    name, alike = after.get("name"), all(before.get(key) == after.get(key) for key in {*before, *after})
    if before.get("name") != name and traits_of(name, None).owns_optimizer:
        hint = f"restore {before.get('name')!r}, or start a new run without --resume"
        raise UserError(
            "it has its own optimizer, so it cannot start mid-run", file=where, key="mixing.name", value=name, hint=hint
        )
    free = {
        "mixing": {*before, *after} - {"group"} if before.get("name") != name else {"topology", "between"},
        "optimizer": RETUNED.get((before.get("name"), name), set()),
    }
    defaults = trained_by(Job())  # an older checkpoint does not know every key
    for table in sorted({*saved, *now}):
        before, after = ({**defaults.get(table, {}), **told.get(table, {})} for told in (saved, now))
        for key in sorted({*before, *after} - free.get(table, set())):
            if _given(before.get(key)) != _given(after.get(key)):
                raise UserError(
                    f"the checkpoint was trained with {before.get(key)!r}",
                    file=where,
                    key=f"{table}.{key}",
                    value=after.get(key),
                    hint="restore that value, or start a new run without --resume",
                )
    return alike


def _given(value: Any) -> Any:
    """A table without its unset keys, which an older checkpoint may not know."""
    return {key: each for key, each in value.items() if each is not None} if isinstance(value, dict) else value


def refuse_to_resume(folder: Path, job: Job) -> None:
    """Check the job against the newest checkpoint before the run folder is modified.

    Args:
        folder: the run's checkpoint folder.

    Raises:
        UserError: the checkpoint is of another job, or no step is left to do.
    """
    try:
        found = checkpoint.newest(folder)
    except checkpoint.DamagedError:
        return  # the workers look for an older one
    if found is None:
        return
    if "trained_by" in found.meta:
        refuse_other_job(found.meta["trained_by"], trained_by(job), where=str(folder))
    if found.step >= job.run.steps and not job.run.serve:
        problem, hint = f"the run has done {found.step} steps already", "raise the total with --steps"
        raise UserError(problem, key="run.steps", value=job.run.steps, hint=hint)


def refuse_other_base(saved: Mapping[str, Any], now: Mapping[str, str], job: Job) -> None:
    """Refuse to resume an adapter on base weights other than those it was trained on.

    Args:
        saved: the checkpoint's metadata.
        now: `LoadedJob.frozen`.

    Raises:
        UserError: names the first file that differs.
    """
    for name, digest in saved.get("frozen", {}).items():
        if now.get(name, digest) != digest:
            hint = "restore the original weights, or start a new run without --resume"
            key = "model.weights" if job.model.pretrained is None else "model.pretrained"
            raise job.error(key, f"{name} is not what the checkpoint's adapter was trained for", hint=hint)


def _shards(report: Mapping[str, Any], peer: Peer, step: int) -> list[checkpoint.ShardInfo]:
    raw = report.get("shards")
    fields = {"peer", "file", "nbytes", "sha256"}
    if not isinstance(raw, list) or not all(isinstance(s, dict) and set(s) == fields for s in raw):
        raise BadMessage(peer, step, f"{WHOLE}: not readable")
    return [checkpoint.ShardInfo(**shard) for shard in raw]
