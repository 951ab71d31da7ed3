"""From a launch to its job and the run that it resumes."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from shoal.errors import Notice
from shoal.job import Job
from shoal.job.given import RECIPE, Given, as_overrides, typed_in
from shoal.launcher.job_settings import all_overrides
from shoal.launcher.spec import Elastic, JobSource, Lab, LaunchSpec, PretrainSource, Simulation
from shoal.preparation import resuming
from shoal.preparation.choices.draft import Draft
from shoal.preparation.choices.reading import choose_files
from shoal.preparation.stored_runs import Request, World, stored_job
from shoal.utils.files import Source


def world_of(spec: LaunchSpec) -> World:
    match spec.placement:
        case Lab():
            return "lab"
        case Simulation():
            return "virtual"
        case Elastic():
            return "open"
        case _:
            return "processes"


def request_of(spec: LaunchSpec, command: Given | None = None) -> Request:
    """For a launch of a job file or a run's folder. `command` and the errors are as for `resuming.request`."""
    source = spec.source
    assert isinstance(source, JobSource)
    if source.request is not None:
        return source.request
    overrides = all_overrides(source.path, spec.session_overrides, steps=spec.steps, recipe=source.recipe)
    if command is None:
        command = Given(options=machine_options(spec) | ({RECIPE: source.recipe} if source.recipe else {}))
    world = world_of(spec)
    request = resuming.request(source.path, overrides, runs=spec.runs, world=world, resume=spec.resume, command=command)
    return resuming.going_back(request, spec.from_step)


def machine_options(spec: LaunchSpec) -> dict[str, Any]:
    """``--cluster`` and ``--workers`` for `Given.options`. Either replaces the other."""
    cluster = spec.source.cluster if isinstance(spec.source, JobSource) else None
    if cluster is None and spec.resources.workers is None:
        return {}
    return {"cluster": str(cluster.absolute()) if cluster else "", "workers": spec.resources.workers or 0}


def repeated(
    spec: LaunchSpec, typed: Draft, options: Mapping[str, Any], is_wanted: Callable[[Job], bool] = lambda stored: True
) -> Request | None:
    """The run that a repeated ``finetune`` or ``pretrain`` goes on with; None if a job must be chosen.

    Args:
        typed: the model, the data and the overrides.
        options, is_wanted: as in `Given`, and as for `resuming.found`.

    Raises:
        UserError: as for `resuming.found`, or a dataset cannot be had.
    """
    world = world_of(spec)
    folders = resuming.stored_folders(spec.runs, str(typed.source.value(("name",))), world) if spec.resume else []
    with warnings.catch_warnings(action="ignore", category=Notice):  # the run shows those that hold
        stored_jobs = [job for job in map(stored_job, folders) if job is not None and is_wanted(job)]
        if not stored_jobs:
            return resuming.refuse_going_back(spec.from_step)
        inputs = {name: table for name, table in typed.source.raw.items() if name in ("model", "data", "grpo")}
        inputs["model"] = {key: value for key, value in inputs.get("model", {}).items() if key != "adapt"}
        choose_files(
            typed, Draft(Source(raw=inputs)).any_job(), stored_jobs, is_corpus=isinstance(spec.source, PretrainSource)
        )
    values = {setting.key: setting.value for setting in typed.settings()} | {"run.serve": spec.serve or None}
    source = Source(raw={"folder": str(Path.cwd())}).overridden(as_overrides(values))
    command = Given(typed=typed_in(source), options=options)
    found = resuming.found(source, command, runs=spec.runs, world=world, is_wanted=is_wanted)
    if found is None or found.stored is None:
        return resuming.refuse_going_back(spec.from_step)
    return resuming.going_back(found, spec.from_step)
