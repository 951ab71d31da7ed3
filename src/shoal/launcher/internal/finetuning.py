"""Turns the launch of a model and its data into the launch of a job file."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from shoal.analysis.report.samples import Preview
from shoal.core import loading
from shoal.errors import Notice, UserError
from shoal.launcher import questions
from shoal.launcher.events import Emit, JobWritten, Prompt, phase
from shoal.launcher.job_settings import function_name
from shoal.launcher.spec import Elastic, FinetuneSource, JobSource, LaunchSpec
from shoal.runtime.preparation import finetuning, job_writing, model_kinds, prepare
from shoal.runtime.preparation.choices.sequence import SEQUENCE, Shortfall, shortfall_of
from shoal.utils import toml

ANSWER_S = 120.0
"""Without an answer by then, the user has left, and the run does not start."""


def with_chosen_job(spec: LaunchSpec, emit: Emit) -> LaunchSpec:
    """Choose a job and write its file, which then has all overrides of `spec`.

    Raises:
        UserError: the model, the data or a setting cannot be used.
    """
    source = spec.source
    assert isinstance(source, FinetuneSource)
    is_hosted = isinstance(spec.placement, Elastic)
    model_kinds.check_weights(source.model)
    with phase(emit, "reading the data and the model's configuration"):
        settings = finetuning.choose(
            source.model,
            source.data,
            [*_overrides_of(source, spec.steps), *spec.overrides],
            shares_data=is_hosted and not source.private,
            private=source.private,
            workers=spec.resources.workers,
            memory_bytes=spec.resources.memory_bytes,
            resumed_in=spec.runs if spec.resume else None,
            class_names=source.class_names,
            options=spec.finetune_words(),
            starts=not source.dry_run,
        )
    written = with_written_job(spec, settings, emit, command="finetune", dry_run=source.dry_run)
    is_default = any(setting.key == SEQUENCE and setting.reason for setting in settings)
    job = finetuning.chosen_job(settings)
    if shortfall := shortfall_of(job):
        resumes = spec.resume and finetuning.stored_jobs_of(job, spec.runs, hosted=is_hosted or source.private)
        if is_default and not (source.dry_run or resumes):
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
    spec: LaunchSpec, settings: Sequence[job_writing.Setting], emit: Emit, *, command: str, dry_run: bool
) -> LaunchSpec:
    """Write the job that `command` has chosen, and return the launch of its file."""
    with phase(emit, "checking the job"):
        job = finetuning.chosen_job(settings)
        preview = Preview.of(job)
        if dry_run:  # otherwise the run does both
            loading.load_corpus(job)  # for its notices
            prepare.check_task(job)
    file = job_writing.write_job(settings, command)
    emit(JobWritten(file=file, settings=settings, preview=preview))
    resources = spec.resources
    if not isinstance(spec.placement, Elastic) and resources.workers is None:
        resources = replace(resources, workers=finetuning.default_workers(settings))
    return replace(spec, source=JobSource(path=file), resources=resources, overrides=(), steps=None)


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


def as_overrides(values: Mapping[str, Any]) -> list[str]:
    """Those of the `values` of job keys that are given, as for ``--set``."""
    return [f"{key}={toml.inline(value)}" for key, value in values.items() if value is not None]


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
