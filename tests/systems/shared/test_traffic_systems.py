"""What all systems that choose how tensors travel have in common: they resume, and members may come and go."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import miniature
from runtime.worker.networks import bigram
from runtime.worker.pipelines import BASE
from shoal import cluster as clusters
from shoal.job import load, recipes
from shoal.planners import planning
from shoal.runtime.worker import Outcome, RunFolder
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.faults import Arrive, Crash
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

SHORT = ("run.sample=0", "run.eval_batches=1", "run.eval_every=0", "optimizer.clip=1e9")
SETTINGS = {
    "poseidon": ("plan.name=data-parallel", "data.sequence=2", "model.adapt.rank=32"),
    "caramel": ("plan.name=data-parallel", 'mixing.bucket="2 KiB"'),
    "hitopkcomm": ("plan.name=data-parallel",),
    "homomorphic": ("plan.name=data-parallel",),
    "coflow": ("plan.name=data-parallel",),
    "mzhybrid": ("plan.pipeline=2", "plan.tensor=1"),
}


def test_exact_systems_equal_an_all_reduce_although_members_join_and_fail(job_file: Path) -> None:
    first, cluster = (flat(n, latency=1e-3, bandwidth=1e7, flops=7e7, memory_bandwidth=2e8) for n in (2, 3))
    sizes = (bigram(width=32), "data.sequence=2", "run.steps=14", 'mixing.bucket="1 MiB"')

    def outcomes(setting: str) -> list[Outcome]:
        job = load(job_file, (*BASE, *SHORT, *sizes, setting))
        plan = planning.plan(job, first)
        faults = [Arrive("p0002", 0.01), Crash("p0000", step=11)]
        assert any(block.rows for block in plan.blocks) == ("poseidon" in setting)
        return [*rehearse(job, cluster, plan, open=True, faults=faults).or_raise().outcomes.values()]

    expected, _ = outcomes("mixing.name=all-reduce")
    for setting in ("mixing.name=poseidon", "mixing.name=caramel", "plan.transfer_order=learned"):
        founder, newcomer = outcomes(setting)
        assert founder.digest == newcomer.digest
        assert founder.eval_loss == pytest.approx(expected.eval_loss, abs=1e-10)


@pytest.mark.parametrize("recipe", some(SETTINGS, 1))
def test_lora_resumes_with_the_same_bits(tmp_path: Path, recipe: str) -> None:
    steps = ("data.sequence=8", "batch.size=6", "run.steps=4", "run.checkpoint_every=2")
    job = load(miniature.write_job(tmp_path), (*recipes.load(recipe).overrides, *SHORT, *steps, *SETTINGS[recipe]))
    cluster = clusters.local(4 if recipe == "mzhybrid" else 3)
    folder = RunFolder(tmp_path / "run").make()
    plan = planning.plan(job, cluster)
    whole = rehearse(job, cluster, plan, folder=folder).or_raise().outcomes
    shutil.rmtree(next(folder.checkpoints.glob("step-*4")))
    resumed = rehearse(job, cluster, plan, folder=folder, resume=True).or_raise().outcomes
    assert [each.digest for each in resumed.values()] == [each.digest for each in whole.values()]
    assert 0 < resumed["worker-0"].sent_bytes < whole["worker-0"].sent_bytes
