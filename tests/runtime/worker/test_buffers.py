"""A job whose model holds more than its layers: what nobody trains, what grows, and what differs between workers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch

from runtime.worker.networks import DATA, LOSS
from shoal import cluster as clusters
from shoal.export.export import export, newest
from shoal.job import load
from shoal.planners import planning
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import rehearse

pytestmark = pytest.mark.system

SETS = ("run.eval_every=2", "run.eval_batches=1", "batch={size=4, micro=2}", "run.checkpoint_every=2")
GOSSIP = 'mixing={name="gossip", topology="ring"}'
MODEL = (f'model={{factory="runtime.worker.networks:Noting", {LOSS}}}', DATA)
WORKERS = 2


def ran(job_file: Path, folder: Path, steps: int, *, resume: bool = False) -> tuple[list[Report], list[dict[str, Any]]]:
    """What was said, and what each worker's checkpoint of the last step holds of the model."""
    job = load(job_file, (*SETS, *MODEL, GOSSIP, f"run.steps={steps}"))
    cluster = clusters.local(WORKERS)
    reports = list[Report]()
    plan = planning.plan(job, cluster)
    rehearse(job, cluster, plan, folder=RunFolder(folder).make(), tell=reports.append, resume=resume).or_raise()
    files = sorted((folder / "checkpoints" / f"step-{steps:08d}").glob("*.safetensors"))
    return reports, [safetensors.torch.load_file(file) for file in files]


def test_a_model_that_writes_buffers_is_evaluated_resumed_and_exported(job_file: Path, tmp_path: Path) -> None:
    """Every step is a pass of one micro-batch at each worker."""
    reports, _ = ran(job_file, tmp_path, 4)
    alarms = [report.fields for report in reports if report.kind == "drifting"]
    assert [alarm["step"] for alarm in alarms] == [2, 4] and "'codes'" in alarms[0]["text"]
    _, (one, other) = ran(job_file, tmp_path, 6, resume=True)
    job = load(job_file, (*SETS, *MODEL, GOSSIP))
    result = safetensors.torch.load_file(export(job, newest(tmp_path / "checkpoints", None), tmp_path / "out").path)
    phases = torch.polar(torch.ones(3), torch.arange(3.0))
    assert torch.equal(result["phases"], phases) and torch.equal(result["taps"], phases.conj())
    assert result["history"].shape == (6,) and not torch.equal(one["model/history"], other["model/history"])
    for name in ("history", "codes"):
        torch.testing.assert_close(result[name], (one[f"model/{name}"] + other[f"model/{name}"]) / 2)
