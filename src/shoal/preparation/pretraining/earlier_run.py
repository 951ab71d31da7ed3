"""The run from whose model a further phase begins, and the text that it has read."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from shoal.core import inputs
from shoal.core.state import checkpoint, soundness
from shoal.core.state.checkpoint import Found
from shoal.data.leases import Leases, Span, gaps_of
from shoal.data.shards import SUFFIX, read_index
from shoal.data.shards.corpus import KEPT_INDEX
from shoal.data.shards.parts import hash_of
from shoal.elastic.replicas import lineage
from shoal.errors import UserError
from shoal.export import export
from shoal.job import Job
from shoal.job.paths import absolute, value_of
from shoal.preparation.choices.draft import Draft
from shoal.preparation.prepare import read
from shoal.preparation.pretraining.phases import OPTION
from shoal.preparation.stored_runs import world_of
from shoal.runtime.worker import RunFolder
from shoal.utils.files import make_untracked

FOLDER = "data"
"""In the folder of runs."""
_READING_KEYS = ("data.held_out", "data.encoding", "data.fields", "data.shares", "data.source_fields")


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlierRun:
    """A run, which is only read, and one of its checkpoints."""

    folder: RunFolder
    job: Job
    saved: Found

    @classmethod
    def at(cls, folder: RunFolder, step: int | None) -> EarlierRun:
        """With the checkpoint of `step`; by default with the model that the run has finished with.

        Raises:
            UserError: it has no such checkpoint.
        """
        job = read(folder).job
        kept = checkpoint.committed(folder.checkpoints)
        steps = ", ".join(map(str, kept))
        if not kept:
            raise UserError("it has saved no model yet", key=OPTION, value=str(folder.root), hint="resume it first")
        if step is not None and step not in kept:
            problem = f"{folder.root} has no checkpoint of that step"
            raise UserError(problem, key="--from-step", value=step, hint=f"write one of {steps}")
        newest = export.newest(folder.checkpoints, step)
        if step is None and not (newest.meta.get(soundness.FINISHED) or newest.step >= job.run.steps):
            problem = f"the run is unfinished, at step {newest.step:,} of {job.run.steps:,}"
            hint = f"finish it with --resume, or add --from-step with one of {steps}"
            raise UserError(problem, key=OPTION, value=str(folder.root), hint=hint)
        return cls(folder=folder, job=job, saved=export.chosen(folder.checkpoints, step))

    def keep_reading(self, draft: Draft) -> bool:
        """If `draft` names the run's own data, have that read in the same way. Returns whether it does."""
        job = draft.any_job()
        stored = self.job
        if absolute(job.data.files, job.base) != absolute(stored.data.files, stored.base):
            return False
        keys = _READING_KEYS[:3] if job.data.shares is not None else _READING_KEYS
        for key in keys if stored.data.source == "shards" else ():
            if (value := value_of(stored, key)) != value_of(job, key) and value is not None:
                draft.default(key, value, "as in the earlier run")
        if stored.data.validation and job.base == stored.base:
            draft.default("data.validation", stored.data.validation, "as in the earlier run")
        return stored.data.source == "shards"

    def record_text(self, draft: Draft, runs: Path) -> None:
        """Write down what the run has read of a sharded corpus, and name that file in `draft`.

        Raises:
            UserError: it cannot be written.
        """
        if not inputs.has_index(self.job):
            return
        index = read_index(self.folder.inputs / KEPT_INDEX).with_values(sequence=self.job.data.sequence)
        index = index.after(self.job.run.seed, self._positions(), leased=world_of(self.folder) == "open")
        index = index.with_values(has_changed_files=inputs.reads_copy(self.job))
        name = hash_of([index.digest, index.has_changed_files, self.saved.step])[:8]
        path = runs / FOLDER / f"{self.job.name}-{name}{SUFFIX}"
        try:
            make_untracked(path.parent)
            index.write(path)
        except OSError as error:
            raise UserError(f"cannot write here: {error.strerror}", file=str(path), hint="use other --runs") from error
        draft.default("data.earlier", path.as_posix(), "the text that the earlier run has not read comes first")

    def _positions(self) -> list[Span]:
        """Those of the endless order that the checkpoint has been trained on, or has passed over."""
        saved = self.saved
        history = soundness.in_meta(saved.meta)
        leases = Leases((saved.step + (history.returns.offset if history else 0)) * self.job.batch.size)
        peer = export.peers_of(self.job, saved, None)[0]
        if (drawn := lineage.drawn_in(checkpoint.read_shard(saved, peer).meta)) is not None:
            leases = drawn.remaining(saved.step)
        return [*gaps_of([*leases.back, (leases.next, leases.next)])]
