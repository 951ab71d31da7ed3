"""The methods of `adaptive` between replicas of pipelines, with a tied embedding and clipping."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from runtime.worker.pipelines import BASE, planned, route
from shoal import cluster as clusters
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.export.export import export, newest
from shoal.job import Job
from shoal.planners import Draft
from shoal.runtime.worker import RunFolder
from shoal.simulation.jobs import rehearse

pytestmark = pytest.mark.system


def replicas(job: Job, count: int, depth: int) -> Plan:
    def draft(layers: int) -> Draft:
        devices = [[*range(k * depth, (k + 1) * depth)] for k in range(count)]
        return Draft(routes=tuple(route(2, each, [2][: depth - 1], layers) for each in devices), micro=2)

    return planned(job, count * depth, draft)


def trained(job: Job, plan: Plan, folder: Path) -> tuple[dict[str, torch.Tensor], float]:
    """The exported weights, and the held-out loss that the run reports."""
    reports = []
    cluster = clusters.local(len(plan.peers), islands=2)
    rehearse(job, cluster, plan, folder=RunFolder(folder).make(), tell=reports.append).or_raise()
    exported = export(job, newest(folder / "checkpoints", None), folder / "model")
    return load_file(exported.path), [report.fields["loss"] for report in reports if report.kind == "eval"][-1]


def test_late_sums_give_what_they_give_whole_replicas(make_job: Callable[..., Job], tmp_path: Path) -> None:
    job = make_job(*BASE, "batch.size=4", "run.steps=4", "plan.name=auto", 'mixing={name="adaptive", late=true}')
    whole, _ = trained(job, replicas(job, 2, 1), tmp_path / "whole")
    cut, _ = trained(job, replicas(job, 2, 2), tmp_path / "cut")
    torch.testing.assert_close(cut, whole, atol=1e-10, rtol=0)


def test_streamed_deltas_report_the_loss_of_the_model_that_they_export(
    make_job: Callable[..., Job], tmp_path: Path
) -> None:
    mixing = 'mixing={name="adaptive", period=2, momentum=0.3}'
    job = make_job(*BASE, "batch.size=6", "run.steps=8", "plan.name=auto", mixing)
    weights, reported = trained(job, replicas(job, 3, 2), tmp_path / "cut")
    initial = loading.load(job).model.state_dict()
    assert all(not torch.equal(weights[name], initial[name]) for name in weights)
    still = job.with_values(
        {"model.weights": str(next((tmp_path / "cut" / "model").glob("*.safetensors"))), "optimizer.lr": 0.0}
    )
    _, loss = trained(still, replicas(still, 3, 1), tmp_path / "still")
    assert reported == pytest.approx(loss, abs=1e-6)
