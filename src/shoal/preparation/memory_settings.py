"""The settings that planners choose to fit a job into memory: the micro-batch size and activation checkpointing."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel

from shoal.core.plan import Plan
from shoal.core.streaming import offloads_in_passes
from shoal.job import Job
from shoal.planners.planning import DoesNotFit, Fitted, WrongGradients

MICRO = ("batch", "micro")
KEYS = (MICRO, ("plan", "recompute"))


def reopened(job: Job, keys: Collection[tuple[str, str]] = KEYS) -> Job:
    """`job` as if its file did not set `keys`, so that the planner may change their values."""
    return job.model_copy(update={table: _unset(getattr(job, table), key) for table, key in keys})


def _is_inherited(job: Job, stored: Job | None, key: tuple[str, str]) -> bool:
    """Whether `job` has the value of `key` from the `stored` job, and not from the user's file or command."""
    return stored is not None and (job.source.flag(key) or job.source.file) == stored.source.file


def fit_resumed(job: Job, stored: Job | None, fit: Callable[[Job], Fitted]) -> Fitted:
    """Plan with the settings that `job` has inherited from the `stored` one if they still fit, and else choose anew. A
    device may have less free memory than when the run began."""
    inherited = [key for key in KEYS if _is_inherited(job, stored, key)]
    if not inherited:
        return fit(job)
    with suppress(DoesNotFit, WrongGradients):
        fitted = fit(job)
        if not any(offloads_in_passes(segment) for route in fitted.plan.routes for segment in route.segments):
            return fitted
    return fit(reopened(job, inherited))


def inherited_row(job: Job, stored: Job | None, plan_file: Path) -> int:
    """The longest planned row of the `stored` run, if `job` has inherited its micro-batch size; else 0."""
    if not _is_inherited(job, stored, MICRO):
        return 0
    try:
        plan = Plan.from_json(plan_file.read_text(encoding="utf-8"))
    except OSError, TypeError, ValueError:  # the run is planned anew in any case
        return 0
    return max(plan.planned_rows, default=0)


def _unset[T: BaseModel](table: T, key: str) -> T:
    return table.model_construct(table.model_fields_set - {key}, **dict(table))
