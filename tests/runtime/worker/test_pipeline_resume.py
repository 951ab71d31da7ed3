"""A pipeline's checkpoint: the same run to the bit afterwards, and all shards are the whole model."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
import safetensors.torch
import torch
from torch import Tensor

from runtime.worker.networks import NET, bigram
from runtime.worker.pipelines import BASE, planned, route
from shoal import cluster as clusters
from shoal.core import loading
from shoal.job import Job, load
from shoal.planners import Draft
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import rehearse

pytestmark = pytest.mark.system

TIED = bigram(layers=2, dropout=0.1)
STEADY = 'schedule={name="constant", warmup=0}'
MODELS = {"tied": (*BASE, TIED), "residual": (*BASE, *NET)}
SETS = ("batch={size=6, micro=2}", STEADY, 'run.precision="float64"', "run.eval_batches=3")


def run(
    job: Job,
    folder: Path,
    *,
    cuts: Sequence[int] = (1, 2, 4),
    devices: Sequence[int] = (0, 1, 0, 2),
    resume: bool = False,
) -> list[Report]:
    workers = max(devices) + 1
    plan = planned(job, workers, lambda n: Draft(routes=(route(6, [*devices], [*cuts], n),), micro=2))
    reports: list[Report] = []
    cluster = clusters.local(workers, islands=min(2, workers))
    rehearse(job, cluster, plan, folder=RunFolder(folder).make(), resume=resume, tell=reports.append).or_raise()
    return reports


def shards(folder: Path, step: int) -> dict[str, dict[str, Tensor]]:
    """Each peer's part of a checkpoint."""
    result = sorted((folder / "checkpoints" / f"step-{step:08d}").glob("*.safetensors"))
    return {file.stem: safetensors.torch.load_file(file) for file in result}


@pytest.mark.parametrize(("model", "schedule"), [("tied", "zero-bubble"), ("residual", "1f1b")])
def test_a_resumed_pipeline_equals_the_uninterrupted_one(
    job_file: Path, tmp_path: Path, model: str, schedule: str
) -> None:
    """Parameters, optimizer and running statistics, to the bit, with dropout."""
    sets = (*MODELS[model], *SETS, f'plan={{schedule="{schedule}"}}')
    run(load(job_file, (*sets, "run.steps=5")), tmp_path / "whole")
    run(load(job_file, (*sets, "run.steps=3")), tmp_path / "cut")
    reports = run(load(job_file, (*sets, "run.steps=5")), tmp_path / "cut", resume=True)
    assert reports[0].fields["first_step"] == 3
    whole = shards(tmp_path / "whole", 5)
    cut = shards(tmp_path / "cut", 5)
    assert len(whole) == 3 and {k: set(v) for k, v in whole.items()} == {k: set(v) for k, v in cut.items()}
    assert all(torch.equal(value, cut[peer][name]) for peer, own in whole.items() for name, value in own.items())
    assert any(name.startswith("optimizer.exp_avg/") for own in whole.values() for name in own)


@pytest.mark.parametrize("model", sorted(MODELS))
def test_shards_make_up_the_whole_model_and_the_leader_reports_its_loss(
    job_file: Path, tmp_path: Path, model: str
) -> None:
    """Held-out loss of the whole model with the trained parameters, dropout off and norms at rest."""
    job = load(job_file, (*MODELS[model], *SETS, "run.steps=3", "run.eval_every=1"))
    reports = run(job, tmp_path)
    loaded = loading.load(job)
    state = {
        name.removeprefix("model/"): value
        for own in shards(tmp_path, 3).values()
        for name, value in own.items()
        if name.startswith("model/")
    }
    assert set(state) == set(dict([*loaded.model.named_parameters(), *loaded.model.named_buffers()]))
    with torch.no_grad():
        for name, t in [*loaded.model.named_parameters(), *loaded.model.named_buffers()]:
            t.copy_(state[name])
        count = min(6, len(loaded.corpus.held_out))
        batch = (t.double() if t.is_floating_point() else t for t in loaded.corpus.held_out.batch(range(count)))
        total, weight = loaded.loss(loaded.model.eval(), tuple(batch))
    reported_losses = [report.fields["loss"] for report in reports if report.kind == "eval"]
    assert len(reported_losses) == 3 and reported_losses[-1] == pytest.approx(float(total) / float(weight), abs=1e-10)
    assert reports[-1].kind == "done" and reports[-1].fields["loss"] == reported_losses[-1]
