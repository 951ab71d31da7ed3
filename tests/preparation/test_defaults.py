"""Whether an elastic run replicates its model or splits it among the members."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from resumed_jobs import resumed
from shoal import job as jobs
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners._check import DoesNotFit
from shoal.preparation.defaults import POOLING, whole_or_pooled


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "job.toml").write_text('name = "tiny"\n')
    return tmp_path / "job.toml"


def chosen(job: Job, alone: str | Exception) -> Job:
    """The job that is planned, if planning for the host alone gives this memory strategy or raises this error."""

    def fit(job: Job) -> Any:
        if isinstance(alone, Exception) and job.plan.name != POOLING:
            raise alone
        route = SimpleNamespace(segments=[SimpleNamespace(memory=alone)])
        return SimpleNamespace(job=job, plan=SimpleNamespace(routes=[route]))

    return whole_or_pooled(job, fit).job


def test_a_model_is_pooled_only_if_the_host_cannot_train_it(file: Path) -> None:
    shortage: Any = None
    too_large = DoesNotFit("too large", hint="", shortage=shortage, memory={})
    located = UserError("too large")
    located.__cause__ = too_large
    for memory in ("resident", "offload", "window"):
        assert chosen(jobs.load(file), memory).plan.name == "data-parallel"
    for alone in (too_large, located):
        job = chosen(jobs.load(file), alone)
        assert (job.plan.name, job.memory.name) == (POOLING, "resident")
    with pytest.raises(UserError, match="another mistake"):
        chosen(jobs.load(file), UserError("another mistake"))


def test_a_job_that_names_a_planner_is_pooled_instead_of_offloaded(file: Path) -> None:
    job = chosen(jobs.load(file, [f"plan.name={POOLING}"]), "offload")
    assert (job.plan.name, job.memory.name) == (POOLING, "resident")


@pytest.mark.parametrize("setting", ["memory.name=offload", "plan.name=data-parallel"])
def test_a_job_with_explicit_settings_is_not_pooled(file: Path, setting: str) -> None:
    assert chosen(jobs.load(file, [setting]), "offload").plan.name == "data-parallel"


@pytest.mark.parametrize(("planner", "alone"), [(POOLING, "resident"), ("data-parallel", "offload")])
def test_a_resumed_run_keeps_its_planner(file: Path, planner: str, alone: str) -> None:
    assert chosen(resumed(jobs.load(file), jobs.load(file, [f"plan.name={planner}"])), alone).plan.name == planner
