"""The jobs with which runs resume, without training them first."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from shoal import job as jobs
from shoal.core.state import checkpoint
from shoal.job import Job
from shoal.job.given import Given, typed_in, updated
from shoal.job.job import from_source
from shoal.launcher.internal.requests import repeated
from shoal.launcher.spec import Elastic, FinetuneSource, LaunchSpec, Local
from shoal.preparation import finetuning
from shoal.preparation.stored_runs import Request
from shoal.runtime.worker import RunFolder
from shoal.utils.files import Source


def resumed(job: Job, stored: Job) -> Job:
    """The result of repeating the command of `job` with ``--resume``, if its run has stored `stored`."""
    given = Given(file=Source.read(job.source.file).raw, typed=typed_in(job.source))
    source = updated(Source.parse(jobs.dump(stored), file="stored.toml"), given, given, job.source).source
    return from_source(replace(source, raw={**source.raw, "folder": job.folder}))


def mark_as_saved(folder: RunFolder) -> RunFolder:
    """Commit a checkpoint without shards, at step 1."""
    checkpoint.step_folder(folder.checkpoints, 1).mkdir(parents=True)
    checkpoint.commit(folder.checkpoints, 1, [], {})
    return folder


def store(job: Job, *, hosted: bool = False) -> RunFolder:
    """A run of `job` in ``runs`` that has only its job and an empty checkpoint."""
    folder = RunFolder.fresh(Path("runs"), f"{job.name}-open" if hosted else job.name)
    folder.job.write_text(jobs.dump(job))
    if hosted:
        (folder.root / "network").mkdir()
    return mark_as_saved(folder)


def repeated_finetuning(
    model: str, data: str, *overrides: str, hosted: bool = False, runs: Path = Path("runs")
) -> Request:
    """What ``shoal finetune MODEL DATA --resume`` finds."""
    source = FinetuneSource(model=model, data=(data,))
    spec = LaunchSpec(source=source, placement=Elastic() if hosted else Local(), resume=True, runs=runs)
    request = repeated(spec, finetuning.typed_draft(model, [data], overrides, private=False), {})
    assert request is not None
    return request
