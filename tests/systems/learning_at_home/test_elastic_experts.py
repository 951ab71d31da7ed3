"""Experts in an open run: whoever comes, leaves or is lost, every expert has a home, and all steps are done."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from random import Random
from typing import Any

import pytest

from runtime.worker.test_export import loss_of
from shoal.cluster import Cluster
from shoal.core.world import Peer, World
from shoal.errors import PeerLost, UserError
from shoal.export.export import export, newest
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Freeze, Part
from shoal.simulation.virtual.simulation import Simulation
from shoal.utils.trace import Trace
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

STEPS, RUN_S = 12, 1.0
"""About so long take the steps."""
RUN = (
    'model={factory="shoal.models.mixture_gpt:MixtureGPT", args={layers=1, width=16, heads=2, grid=[2, 3], hidden=8}}',
    'plan={name="experts", grace="50 ms", expiry="200 ms", copy_every=4}',
    *(f"run.steps={STEPS}", "run.eval_every=0", "run.log_every=4", "run.sample=0", "batch={size=12, micro=2}"),
)
MIXINGS = ('{name="all-reduce"}', '{name="decoupled-diloco", period=4}', '{name="gossip", topology="ring"}')


def crowd(n: int) -> Cluster:
    return flat(n, latency=1e-3, bandwidth=1e7, flops=7e7, memory_bandwidth=2e8)


def train(
    job: Job, n: int, *faults: Fault, first: int, seed: int = 0, folder: Path | None = None, **more: Any
) -> tuple[dict[Peer, Outcome], Mapping[Peer, Trace], list[Report]]:
    """What became of each worker that was not killed. Each has a folder of its own in `folder`."""
    cluster = crowd(n)
    reports = list[Report]()
    plan = planning.plan(job, crowd(first))

    ended = list[Outcome]()

    async def program(world: World) -> Outcome | None:
        own_folder = None if folder is None else RunFolder(folder / world.me).make()
        try:
            ended.append(await work(world, job, plan, folder=own_folder, tell=reports.append, **more))
        except PeerLost, UserError:
            if any(outcome.step == job.run.steps for outcome in ended):
                return None  # it came when the others were done
            raise
        return ended[-1]

    simulation = Simulation(
        cluster, faults=faults, open=True, network_seed=seed, seed=job.run.seed, threads=1, peer_deadline=0.4
    )
    results = simulation.run(program, peers=cluster.peers[:first])
    return {peer: outcome for peer, outcome in results.items() if outcome}, simulation.traces, reports


@pytest.mark.parametrize("end", [Crash, Part])
def test_experts_move_with_their_state_to_joiners_and_from_departed_members(
    make_job: Callable[..., Job], end: Callable[..., Fault]
) -> None:
    """To who comes, and from who is gone: with what they have learnt."""
    job = make_job(*RUN, "batch.micro=6")
    outcomes, traces, _ = train(job, 3, Arrive("p0002", 0.2), end("p0000", at=0.6 * RUN_S), first=2)
    assert {outcome.step for outcome in outcomes.values() if not outcome.stopped} == {STEPS}
    moves = [event for trace in traces.values() for event in trace.events if event.kind == "expert moves in"]
    assert {event.fields["source"] for event in moves if event.peer == "p0002" and not event.fields["copied"]}
    assert [event.fields["source"] for event in moves if event.fields["copied"]]
    assert all(event.fields["source"] for event in moves)


def test_every_member_stores_the_whole_model_at_the_end(make_job: Callable[..., Job], tmp_path: Path) -> None:
    """Also who comes late; and a run goes on from what one of them has."""
    job = make_job(*RUN, "batch.micro=6", "run.sample=4", 'run.precision="float64"', "run.eval_batches=1")
    outcomes, _, _ = train(job, 3, Arrive("p0002", 0.2), first=2, folder=tmp_path)
    for peer, outcome in outcomes.items():
        file = export(job, newest(tmp_path / peer / "checkpoints", None), tmp_path / f"{peer}-out", peer=peer).path
        assert loss_of(job, file) == pytest.approx(outcome.eval_loss, abs=1e-10)
    more = make_job(*RUN, "batch.micro=6", 'run.precision="float64"', "run.eval_batches=1", f"run.steps={STEPS + 4}")
    shutil.rmtree(tmp_path / "p0001")
    outcomes, traces, _ = train(more, 2, Arrive("p0001", 0.05), first=1, folder=tmp_path, resume=True)
    moves = [event for trace in traces.values() for event in trace.events if event.kind == "expert moves in"]
    assert len(moves) == 3 and all(event.fields["source"] == "p0000" for event in moves)
    file = export(more, newest(tmp_path / "p0000" / "checkpoints", None), tmp_path / "out", peer="p0000").path
    assert loss_of(more, file) == pytest.approx(outcomes["p0000"].eval_loss, abs=1e-10)


def storm(seed: int) -> tuple[int, int, list[Fault]]:
    """Workers, how many of them begin, and what happens. The first one always stays."""
    random = Random(seed)
    n = random.randint(3, 5)
    first = random.randint(2, n)
    faults = list[Fault]()
    for k in range(1, n):
        at = 0.0
        peer = f"p{k:04d}"
        if k >= first:
            at = random.uniform(0, 0.6 * RUN_S)
            faults.append(Arrive(peer, at))
        kind = random.choice(["stays", "crash", "crash", "part", "freeze"])
        when = random.uniform(at, 0.8 * RUN_S)
        if kind == "freeze":
            faults.append(Freeze(peer, when, seconds=random.uniform(0.05, 0.7)))
        elif kind != "stays":
            faults.append((Crash if kind == "crash" else Part)(peer, at=when))
    return n, first, faults


# 24: a member is back just when a report is due. 193: a member wakes up after the grace period of its own experts.
@pytest.mark.parametrize("seed", sorted({24, 193, *some(range(400), 0)}))
def test_a_run_with_experts_finishes_under_random_faults(make_job: Callable[..., Job], seed: int) -> None:
    """Somebody freezes for so long that the others give it up, or dies in the midst of a move."""
    n, first, faults = storm(seed)
    job = make_job(*RUN, f"mixing={MIXINGS[seed % len(MIXINGS)]}", "run.eval_every=5", "run.eval_batches=8")
    outcomes, _, _ = train(job, n, *faults, first=first, seed=seed)
    assert {outcome.step for outcome in outcomes.values() if not outcome.stopped} == {STEPS}
    assert all(outcome.eval_loss < 6 for outcome in outcomes.values() if outcome.eval_loss is not None)
