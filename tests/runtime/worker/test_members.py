"""Somebody leaves a training run: the others go on as if they had been alone from then on."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from torch import Tensor

from runtime.worker.networks import bigram
from shoal import cluster as clusters
from shoal.core.loading import digest_of
from shoal.core.state import checkpoint, snapshot
from shoal.core.world import Peer, World
from shoal.errors import PeerLost
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.faults import Leave
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

N, AT, STEPS = 4, 2, 5
RUN = (
    f"run.steps={STEPS}",
    "run.eval_every=0",
    "run.log_every=1",
    "run.sample=0",
    "batch.size=9",
    bigram(layers=2, dropout=0.1),
)
GOSSIP = 'mixing={name="gossip", topology="ring", bucket="16 KiB"}'
State = tuple[Mapping[str, Tensor], Mapping[str, Any]]


def digests(job: Job, leaver: Peer) -> dict[Peer, str]:
    """Peer → of its parameters after all steps, if `leaver` is told to go before step `AT`."""
    cluster = clusters.local(N)
    plan = planning.plan(job, cluster)

    async def program(world: World) -> Outcome:
        return await work(world, job, plan)

    outcomes = Simulation(cluster, seed=job.run.seed, threads=1, faults=[Leave(leaver, AT)]).run(program)
    assert {peer: outcome.step for peer, outcome in outcomes.items()} == {
        peer: AT if peer == leaver else STEPS for peer in plan.peers
    }
    return {peer: outcome.digest for peer, outcome in outcomes.items() if peer != leaver}


def alone(job: Job, leaver: Peer) -> dict[Peer, str]:
    """The same from two runs: of all until `AT`, and of the others alone, who begin with what they had."""
    cluster = clusters.local(N)
    plan = planning.plan(job, cluster)
    states: dict[Peer, State] = {}

    async def first(world: World) -> None:
        parts = assemble(world, job, plan)
        for t in range(AT):
            await parts.trainer.step(t)
        await parts.mixing.leave()
        assert parts.loaded is not None
        tensors, scalars = snapshot.capture(parts.loaded.model, parts.blocks)
        states[world.me] = {name: t.clone() for name, t in tensors.items()}, dict(scalars)

    Simulation(cluster, seed=job.run.seed, threads=1).run(first)
    fewer = replace(cluster, devices=tuple(device for device in cluster.devices if device.name != leaver))
    rest = planning.plan(job, fewer)

    async def then(world: World) -> str:
        parts = assemble(world, job, rest)
        assert parts.loaded is not None
        snapshot.restore(parts.loaded.model, parts.blocks, *states[world.me])
        for t in range(AT, STEPS):
            await parts.trainer.step(t)
        await parts.mixing.leave()
        return digest_of([*parts.loaded.model.parameters(), *parts.loaded.model.buffers()])

    return Simulation(fewer, seed=job.run.seed, threads=1).run(then)


@pytest.mark.each_value_once
@pytest.mark.parametrize("leaver", ["worker-0", "worker-2"])
@pytest.mark.parametrize("mixing", [GOSSIP, 'mixing={name="all-reduce", bucket="16 KiB"}'])
def test_the_others_continue_after_a_planned_departure(make_job: Callable[..., Job], mixing: str, leaver: Peer) -> None:
    job = make_job(*RUN, mixing)
    assert digests(job, leaver) == alone(job, leaver)


def test_the_next_member_leads_after_the_leader_departs(make_job: Callable[..., Job], tmp_path: Path) -> None:
    """It tells of steps and checkpoints, which are those of the others."""
    job = make_job(*RUN, GOSSIP, "run.checkpoint_every=1")
    cluster = clusters.local(N)
    reports = []
    plan = planning.plan(job, cluster)

    async def program(world: World) -> Outcome:
        def tell(report: Report) -> None:
            reports.append((world.me, report.kind, report.fields.get("step")))

        return await work(world, job, plan, folder=RunFolder(tmp_path).make(), tell=tell)

    outcomes = Simulation(cluster, faults=[Leave("worker-0", AT)], threads=1).run(program)
    for kind in ("step", "checkpoint"):
        steps = [(peer, step) for peer, told_kind, step in reports if told_kind == kind]
        assert steps == [("worker-0" if step <= AT else "worker-1", step) for step in range(1, STEPS + 1)]
    assert [peer for peer, kind, _ in reports if kind == "done"] == ["worker-1"]
    assert sorted(checkpoint.find(tmp_path / "checkpoints", STEPS).shards) == ["worker-1", "worker-2", "worker-3"]
    assert {outcome.stopped for peer, outcome in outcomes.items() if peer != "worker-0"} == {False}


def test_a_pipeline_cannot_continue_without_one_of_its_devices(make_job: Callable[..., Job]) -> None:
    cut = 'plan={name="manual", devices=["worker-0", "worker-1"], cuts=["blocks.1"]}'
    job = make_job(*RUN, cut)
    cluster = clusters.local(2)
    plan = planning.plan(job, cluster)

    async def program(world: World) -> Outcome:
        return await work(world, job, plan)

    with pytest.raises(PeerLost, match=r"peer 'worker-1' at step 2: it has left, and held a part of the model"):
        Simulation(cluster, faults=[Leave("worker-1", AT)], threads=1).run(program)
