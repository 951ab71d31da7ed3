"""How far workers have drifted apart: against their checkpoints, and the alarm."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
import safetensors.torch
import torch

from runtime.worker.networks import bigram
from shoal import cluster as clusters
from shoal.job import load
from shoal.planners import planning
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import rehearse

pytestmark = pytest.mark.system

BASE = (bigram(), "batch.size=7", "run.steps=4", "run.eval_every=2", "run.eval_batches=1")
GOSSIP = 'mixing={name="gossip", topology="ring"}'


def reports(job_file: Path, folder: Path, workers: int, *settings: str) -> list[Report]:
    job = load(job_file, (*BASE, *settings))
    cluster = clusters.local(workers)
    reports: list[Report] = []
    plan = planning.plan(job, cluster)
    rehearse(job, cluster, plan, folder=RunFolder(folder).make(), tell=reports.append).or_raise()
    return reports


def field_values(reports: list[Report], field: str) -> list[float | None]:
    return [report.fields[field] for report in reports if report.kind == "eval"]


def apart(folder: Path, step: int) -> tuple[float, float]:
    """Root mean square distance from the mean, and the mean's norm, of every worker's parameters."""
    files = sorted((folder / "checkpoints" / f"step-{step:08d}").glob("*.safetensors"))
    states = [safetensors.torch.load_file(file) for file in files]
    names = [name for name in states[0] if name.startswith("model/")]
    x = torch.stack([torch.cat([state[name].double().flatten() for name in names]) for state in states])
    mean = x.mean(0)
    return math.sqrt(float((x - mean).square().sum()) / len(x)), float(mean.norm())


@pytest.mark.parametrize("workers", [3, 4])
def test_drift_is_relative_to_the_norm_of_the_mean(job_file: Path, tmp_path: Path, workers: int) -> None:
    received = reports(job_file, tmp_path, workers, GOSSIP)
    distance, norm = apart(tmp_path, 4)
    assert distance > 0
    assert field_values(received, "consensus")[-1] == pytest.approx(distance, rel=1e-4)
    assert field_values(received, "drift")[-1] == pytest.approx(distance / norm, rel=1e-4)
    assert not any(report.kind == "drifting" for report in received)


def test_the_drift_alarm_gives_the_distance_and_a_remedy(job_file: Path, tmp_path: Path) -> None:
    received = reports(job_file, tmp_path, 3, GOSSIP, "run.drift_alarm=1e-4", "optimizer.lr=0.05")
    alarms = [report.fields for report in received if report.kind == "drifting"]
    assert [(alarm["step"], alarm["drift"]) for alarm in alarms] == [
        (report.fields["step"], report.fields["drift"]) for report in received if report.kind == "eval"
    ]
    assert "drifted apart by" in alarms[0]["text"] and "lower the learning rate" in alarms[0]["text"]


def test_drift_is_zero_for_equal_replicas_and_absent_for_independent_ones(job_file: Path, tmp_path: Path) -> None:
    assert field_values(reports(job_file, tmp_path / "equal", 3), "drift") == [0.0, 0.0]
    assert field_values(reports(job_file, tmp_path / "alone", 2, 'mixing={name="none"}'), "drift") == [None, None]
