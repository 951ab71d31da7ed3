"""Experts that live at many workers: the result is that of one process, and nobody is waited for for ever."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import torch

from runtime.worker.pipelines import BASE, largest_difference, single_process
from runtime.worker.test_export import loss_of, ran
from shoal import cluster as clusters
from shoal.core.plan import Plan
from shoal.core.world import World
from shoal.errors import Late, UserError
from shoal.export.export import export, newest
from shoal.job import Job, load
from shoal.planners import planning
from shoal.runtime.worker import Report, RunFolder
from shoal.runtime.worker.worker import assemble
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.faults import Delay, Freeze
from shoal.simulation.virtual.simulation import Simulation
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

MIXTURE = (
    'model={factory="shoal.models.mixture_gpt:MixtureGPT", args={layers=2, width=16, heads=2, grid=[2, 3], hidden=8}}'
)
ONE_BATCH = (*BASE, MIXTURE, "optimizer.clip=1e9", "batch.micro=7")
"""An expert steps for every micro-batch, one process once for all."""


def planned(job: Job, workers: int) -> Plan:
    return planning.plan(job, clusters.local(workers))


@pytest.mark.parametrize("workers", [1, 2, 4])
def test_one_trainer_with_experts_anywhere_trains_like_one_process(job_file: Path, workers: int) -> None:
    job = load(job_file, (*ONE_BATCH, "plan.name=experts", "data.sequence=8"))
    plan = planned(job, workers)
    first, *others = plan.routes
    plan = replace(plan, routes=(replace(first, share=7), *(replace(route, share=0) for route in others)))

    async def program(world: World) -> dict[str, torch.Tensor]:
        parts = assemble(world, job, plan)
        for t in range(3):
            await parts.trainer.step(t)
        await parts.trainer.finish()
        assert parts.loaded is not None
        return {name: p.detach().clone() for name, p in parts.loaded.model.named_parameters()}

    results = Simulation(clusters.local(workers), seed=job.run.seed, threads=1).run(program)
    held = [name for own in results.values() for name in own if ".experts." in name]
    assert len(held) == len(set(held)) == 2 * 6 * 2
    assert largest_difference(results, single_process(load(job_file, ONE_BATCH), 3)) < 1e-10


SHORT = (
    MIXTURE,
    "model.args.layers=1",
    "plan.name=experts",
    "batch={size=6, micro=2}",
    "run.eval_batches=3",
    "run.sample=0",
)


def test_the_exported_model_has_the_reported_loss(job_file: Path, tmp_path: Path) -> None:
    """Also after a resume, by fewer workers, who take over the experts of the others."""
    job = load(job_file, (*BASE, *SHORT, "run.steps=3", 'mixing={name="gossip", topology="ring"}'))
    reports = ran(job, planned(job, 3), tmp_path / "run", 3)
    stored = newest(tmp_path / "run" / "checkpoints", None)
    assert loss_of(job, export(job, stored, tmp_path / "out").path) == pytest.approx(reports, abs=1e-10)
    job = load(job_file, (*BASE, *SHORT, "run.steps=5"))
    folder = RunFolder(tmp_path / "run")
    done = rehearse(job, clusters.local(2), planned(job, 2), folder=folder, resume=True).or_raise()
    file = export(job, newest(folder.checkpoints, None), tmp_path / "more").path
    assert loss_of(job, file) == pytest.approx(done.outcomes["worker-0"].eval_loss, abs=1e-10)


def test_the_leader_generates_a_sample_with_all_experts(job_file: Path) -> None:
    job = load(job_file, (*BASE, *SHORT, "run.steps=1", "run.sample=8"))
    reports = list[Report]()
    rehearse(job, clusters.local(3), planned(job, 3), tell=reports.append).or_raise()
    (text,) = [report.fields["text"] for report in reports if report.kind == "sample"]
    assert text


@pytest.mark.each_value_once
@pytest.mark.parametrize("slow", ["worker-0", "worker-2"])
@pytest.mark.parametrize("step_s", [6.0, 25.0])
def test_the_end_waits_one_deadline_for_each_step_of_a_slow_peer(job_file: Path, slow: str, step_s: float) -> None:
    job = load(job_file, (*BASE, *SHORT, 'mixing={name="none"}'))
    plan = planned(job, 3)

    async def program(world: World) -> None:
        trainer = assemble(world, job, plan).trainer
        for t in range(4):
            await world.sleep(step_s if world.me == slow and t else 0.0)
            await trainer.step(t)
        await trainer.finish()

    simulation = Simulation(clusters.local(3), seed=job.run.seed, threads=1, wait_deadline=10.0)
    if step_s < 10.0:
        assert len(simulation.run(program)) == 3 and simulation.now > 3 * step_s
    else:
        with pytest.raises(Late, match="within 10 s") as raised:
            simulation.run(program)
        assert raised.value.peer == slow and simulation.now < step_s


@pytest.mark.parametrize("seed", some(range(300), 2))
def test_a_frozen_peer_does_not_block_the_others(job_file: Path, seed: int) -> None:
    """Every step is done, whoever is away meanwhile; with experts that answer late, and ways of all lengths."""
    random = Random(seed)
    patience = f"grace='{random.choice([1, 20])} ms', expiry='60 ms', ahead={random.randint(1, 3)}"
    mixing = random.choice(['{name="none"}', '{name="gossip", topology="ring"}', '{name="diloco", period=2}'])
    settings = f"plan={{name='experts', {patience}}}", f"mixing={mixing}", "run.steps=4", "run.eval_every=2"
    job = load(job_file, (*BASE, *SHORT, *settings))
    freezes = [
        Freeze(f"worker-{random.randrange(1, 4)}", at=random.uniform(0, 0.2), seconds=random.uniform(0, 0.3))
        for _ in range(random.randint(1, 3))
    ]
    faults = [*freezes, Delay(random.choice([0.0, 0.005]), seed=seed)]
    done = rehearse(job, clusters.local(4), planned(job, 4), faults=faults).or_raise()
    assert {outcome.step for outcome in done.outcomes.values()} == {4}
    assert all(outcome.eval_loss is None or outcome.eval_loss < 6 for outcome in done.outcomes.values())


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        (("model.args={layers=1, width=16, heads=2}",), "the model has no experts to distribute"),
        ((MIXTURE, "batch.drop_after='1 s'"), "several micro-batches are in flight at once"),
        ((MIXTURE, "memory.name=offload"), "they cannot be offloaded"),
    ],
)
def test_invalid_expert_settings_are_refused(job_file: Path, settings: tuple[str, ...], why: str) -> None:
    job = load(job_file, ("plan.name=experts", "batch={size=12, micro=2}", *settings))
    with pytest.raises(UserError, match=why):
        planned(job, 2)


def test_the_plan_gives_each_expert_a_host(job_file: Path) -> None:
    """Who computes faster has more of them, and a rehearsal of timing needs nothing but the plan."""
    job = load(job_file, (*BASE, *SHORT, MIXTURE))
    cluster = flat(3, speed={1: 2.0})
    plan = planning.plan(job, cluster)
    assert Plan.from_json(plan.to_json()) == plan
    assert plan.experts is not None
    homes = Counter(home for layer in plan.experts.layers for home in layer.homes)
    assert homes == {"p0000": 3, "p0001": 6, "p0002": 3}
    rehearse(job, cluster, plan, timing=True).or_raise()
