"""Turns the launch of a model and its data into the launch of a job file."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from shoal.analysis.report.samples import Preview
from shoal.core import loading
from shoal.errors import Notice, UserError
from shoal.job.given import Given, as_overrides
from shoal.launcher import questions
from shoal.launcher.events import Emit, JobWritten, Prompt, phase
from shoal.launcher.internal.requests import machine_options, repeated, request_of
from shoal.launcher.job_settings import function_name
from shoal.launcher.spec import Elastic, FinetuneSource, JobSource, LaunchSpec
from shoal.preparation import finetuning, job_writing, model_kinds, prepare
from shoal.preparation.choices.draft import Draft
from shoal.preparation.choices.sequence import SEQUENCE, Shortfall, shortfall_of
from shoal.preparation.stored_runs import Request
from shoal.utils.files import Source
from shoal.utils.units import FILE

READING = "reading the data and the model's configuration"
ANSWER_S = 120.0
"""Without an answer by then, the user has left, and the run does not start."""


def with_chosen_job(spec: LaunchSpec, emit: Emit) -> LaunchSpec:
    """The launch of the run that `spec` resumes, or else of a job file that is chosen and has all its overrides.

    Raises:
        UserError: the model, the data or a setting cannot be used.
    """
    source = spec.source
    assert isinstance(source, FinetuneSource)
    model_kinds.check_weights(source.model)
    model_kinds.check_path(source.model)
    overrides = [*_overrides_of(source, spec.steps), *spec.overrides]
    with phase(emit, READING):
        typed = finetuning.typed_draft(source.model, source.data, overrides, private=source.private)
        request = repeated(spec, typed, machine_options(spec))
    if request is not None:
        return with_stored_job(spec, request, emit)
    with phase(emit, READING):
        settings = finetuning.choose(
            source.model,
            source.data,
            overrides,
            shares_data=isinstance(spec.placement, Elastic) and not source.private,
            private=source.private,
            workers=spec.resources.workers,
            memory_bytes=spec.resources.memory_bytes,
            class_names=source.class_names,
            options=spec.finetune_words(),
            starts=not source.dry_run,
        )
    written = with_written_job(spec, settings, machine_options(spec), emit, command="finetune", dry_run=source.dry_run)
    is_default = any(setting.key == SEQUENCE and setting.reason for setting in settings)
    if shortfall := shortfall_of(finetuning.chosen_job(settings)):
        if is_default and not source.dry_run:
            _confirm(shortfall, emit)
        else:
            warnings.warn(str(shortfall), Notice, stacklevel=2)
    return written


def _confirm(shortfall: Shortfall, emit: Emit) -> None:
    """Ask whether to train without much of the data.

    Raises:
        UserError: the user has not agreed, or nobody is there to answer.
    """
    if questions.is_interactive():
        emit(Prompt(f"{shortfall}.\nTrain anyway? [y/N]"))
        if questions.ANSWERS.get((questions.typed_line(ANSWER_S) or "").strip().lower()):
            return
    hint = f"{shortfall.remedy}; `--set {SEQUENCE}={shortfall.sequence}` accepts the loss"
    raise UserError(shortfall.problem, key=SEQUENCE, hint=hint)


def with_written_job(
    spec: LaunchSpec,
    settings: Sequence[job_writing.Setting],
    options: Mapping[str, Any],
    emit: Emit,
    *,
    command: str,
    dry_run: bool,
) -> LaunchSpec:
    """Write the job that `command` has chosen, and return the launch of its file. `options` are as in `Given`."""
    with phase(emit, "checking the job"):
        job = finetuning.chosen_job(settings)
        preview = Preview.of(job)
        if dry_run:  # otherwise the run does both
            loading.load_corpus(job)  # for its notices
            prepare.check_task(job)
    file = job_writing.write_job(settings, command)
    emit(JobWritten(file=file, settings=settings, preview=preview))
    written = replace(spec, source=JobSource(path=file), overrides=(), steps=None)
    if dry_run:
        return written
    typed = {setting.key: setting.value for setting in settings if not setting.reason}
    return _with_request(written, file, request_of(written, Given(typed=typed, options=options)))


def with_stored_job(spec: LaunchSpec, request: Request, emit: Emit) -> LaunchSpec:
    """The launch of the run that a repeated command has found."""
    assert request.folder is not None
    job = request.job
    with phase(emit, "checking the job"):
        preview = Preview.of(job)
    settings = Draft(Source(raw=job.model_dump(context=FILE, exclude_none=True))).settings()
    emit(JobWritten(file=request.folder.job, settings=settings, preview=preview, is_stored=True))
    return _with_request(replace(spec, overrides=(), steps=None), request.folder.root, request)


def _with_request(spec: LaunchSpec, path: Path, request: Request) -> LaunchSpec:
    resources = spec.resources
    options = request.given.options
    if not (isinstance(spec.placement, Elastic) or options.get("workers") or options.get("cluster")):
        resources = replace(resources, workers=finetuning.default_workers(request.job))
    return replace(spec, source=JobSource(path=path, request=request), resources=resources)


def _overrides_of(source: FinetuneSource, steps: int | None) -> list[str]:
    values = {
        "data.validation": list(source.validation) or None,
        "model.task": source.task,
        "run.epochs": source.epochs,
        "run.steps": steps,
        "data.system": source.system,
        **_reward_settings(source.rewards),
    }
    return as_overrides(values)


def _reward_settings(rewards: Sequence[str]) -> dict[str, Any]:
    names = []
    weights = []
    for reward in rewards:
        name, has_weight, weight = reward.partition("=")
        names.append(function_name(name))
        try:
            weights.append(float(weight) if has_weight else 1.0)
        except ValueError:
            raise UserError("its weight is no number", key="--reward", value=reward, hint=f"write {name}=0.5") from None
    return {"grpo.rewards": names or None, "grpo.weights": weights if {*weights} - {1.0} else None}
