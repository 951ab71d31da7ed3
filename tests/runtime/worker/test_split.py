"""Parts of layers on several devices, by the real worker, against a single process."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
import safetensors.torch
import torch
from torch import Tensor

from runtime.worker.pipelines import BASE, single_process, trained
from runtime.worker.programs import Train
from runtime.worker.test_both_worlds import SEED, in_processes, in_virtual_time
from shoal import cluster as clusters
from shoal.core import loading
from shoal.core.graph import split
from shoal.core.plan import Plan
from shoal.core.state import checkpoint
from shoal.errors import UserError
from shoal.export.export import export
from shoal.job import Job, load
from shoal.planners import Draft, Estimator, Stage, planning
from shoal.planners._problem import pose
from shoal.planners._write_out import write_out
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import rehearse
from shoal.tensors import slices
from soak import some
from worlds.processes import Crowd

pytestmark = pytest.mark.system


def scattered(job: Job, workers: int, rng: random.Random, share: int = 7) -> Plan:
    """Some regions in unequal parts; layers, parts among them, on any device."""
    cluster = clusters.local(workers, islands=1)
    loaded = loading.load(job)
    problem = pose(job, cluster, loading.capture(job, loaded))
    splits = []
    for region in problem.graph.regions:
        ends = sorted(rng.sample(range(1, region.units), rng.randint(1, min(3, region.units - 1))))
        sizes = tuple(z - a for a, z in zip([0, *ends], [*ends, region.units], strict=True))
        splits += [(region.name, sizes)] if rng.random() < 0.7 else []
    layers = split(problem.graph, dict(splits)).layers
    stages = [Stage(f"worker-{rng.randrange(workers)}", (k,)) for k in range(len(layers))]
    draft = Draft(routes=((share, tuple(stages)),), micro=2, splits=tuple(splits))
    return write_out(job, problem, draft, Estimator(problem)(draft), model=loaded.model)


def put_together(result: Mapping[str, Mapping[str, Tensor]]) -> dict[str, Tensor]:
    """All peers' parameters, whole."""
    named = {name: value for own in result.values() for name, value in own.items()}
    for name, pieces in slices.by_whole(named).items():
        named[name] = torch.cat([named.pop(piece.name) for piece in pieces], pieces[0].dim)
    return named


@pytest.mark.parametrize("seed", some(range(12), 2))
def test_parts_anywhere_train_as_one_process(job_file: Path, seed: int) -> None:
    """With clipping, weight decay, and a table that the embedding and the output share."""
    job = load(job_file, BASE)
    plan = scattered(job, 3, random.Random(seed))
    assert plan.splits and Plan.from_json(plan.to_json()) == plan
    actual = put_together(trained(job, plan, 3))
    expected = single_process(job)
    assert actual.keys() == expected.keys()
    for name, value in expected.items():
        assert torch.allclose(actual[name], value, rtol=0, atol=1e-10), name


@pytest.mark.parametrize("workers", some([3, 2, 5], 1))
def test_layers_split_between_neighbours_train_like_one_process(job_file: Path, workers: int) -> None:
    job = load(job_file, (*BASE, 'plan.name="fpdeep"'))
    plan = planning.plan(job, clusters.local(workers, islands=2))
    assert plan.splits and len(plan.routes[0].segments) == workers
    actual = put_together(trained(job, plan, workers))
    expected = single_process(job)
    assert all(float((actual[name] - value).abs().max()) < 1e-10 for name, value in expected.items())


def test_an_optimizer_that_needs_whole_matrices_is_refused(job_file: Path) -> None:
    job = load(job_file, (*BASE, 'plan.name="fpdeep"', 'optimizer={name="muon"}'))
    with pytest.raises(UserError, match=r"optimizer\.name.*whole matrices"):
        planning.plan(job, clusters.local(3))


@pytest.mark.slow
def test_processes_and_virtual_time_agree_to_the_bit(crowd: Crowd, job_file: Path) -> None:
    train = Train(job_file, ('plan.name="fpdeep"', "run.steps=5", "run.eval_every=5", f"run.seed={SEED}"), 3)
    real = in_processes(crowd, train)
    virtual = in_virtual_time(train)
    assert [(each.digest, each.eval_loss) for each in real.values()] == [
        (virtual[peer].digest, virtual[peer].eval_loss) for peer in real
    ]


def run(job_file: Path, folder: Path, sets: Sequence[str], seed: int | None, *, resume: bool) -> list[Report]:
    """With parts anywhere on three workers, or one worker that has the whole model."""
    job = load(job_file, (*BASE, *EVALUATED, *sets))
    workers = 1 if seed is None else 3
    reports = list[Report]()
    cluster = clusters.local(workers, islands=1)
    plan = planning.plan(job, cluster) if seed is None else scattered(job, workers, random.Random(seed))
    rehearse(job, cluster, plan, folder=RunFolder(folder).make(), resume=resume, tell=reports.append).or_raise()
    return reports


EVALUATED = ("run.eval_every=1", "run.eval_batches=3", 'schedule={name="constant", warmup=0}', "run.sample=5")


def losses(reports: Sequence[Report]) -> list[float]:
    return [report.fields["loss"] for report in reports if report.kind == "eval"]


def test_a_checkpoint_resumes_with_other_splits_and_unsplit(job_file: Path, tmp_path: Path) -> None:
    """Evaluation, a sample of text, moments and the exported model, too."""
    plain = run(job_file, tmp_path / "plain", ["run.steps=4"], None, resume=False)
    reported = []
    for steps, seed in enumerate((0, 1, None, 2), 1):
        reported += run(job_file, tmp_path / "run", [f"run.steps={steps}"], seed, resume=steps > 1)
    assert losses(reported) == pytest.approx(losses(plain), abs=1e-9)
    texts = [[report.fields["text"] for report in reports if report.kind == "sample"] for reports in (plain, reported)]
    assert texts[0] == texts[1][-1:]
    job = load(job_file, BASE)
    models = list[dict[str, Tensor]]()
    for name in ("plain", "run"):
        stored = checkpoint.find(tmp_path / name / "checkpoints", 4)
        models.append(safetensors.torch.load_file(export(job, stored, tmp_path / f"{name}-out").path))
    assert models[0].keys() == models[1].keys()
    assert all(torch.allclose(value, models[1][name], rtol=0, atol=1e-9) for name, value in models[0].items())
