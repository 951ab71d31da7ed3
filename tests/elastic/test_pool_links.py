"""A pool follows its links and its members' speeds, and waits for no reserve whose link has stalled."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import pairwise, permutations
from pathlib import Path
from random import Random
from typing import Any

import pytest

import miniature
from runtime.worker.networks import bigram
from shoal.cluster import Cluster
from shoal.core.world import Link, Peer, World
from shoal.job import Job, load
from shoal.planners import planning
from shoal.preparation.defaults import open_defaults
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Freeze, Strain
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.world import VirtualWorld
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
A, B, C = "p0000", "p0001", "p0002"
MBIT = 125e3
SMALL = (
    *('plan={name="op-fence", replicas=1, execution="modules"}', 'memory.name="resident"', "data.sequence=8"),
    *("batch={size=4, micro=1}", "run.sample=0", "run.eval_every=0", "run.eval_batches=1", "run.log_every=1"),
    bigram(layers=4, width=16, tied=False),
)


@dataclass
class Played:
    outcomes: dict[Peer, Outcome]
    told: list[tuple[Peer, Report]]
    simulation: Simulation

    def reports(self, kind: str, peer: Peer = B) -> list[dict[str, Any]]:
        return [report.fields for to, report in self.told if (to, report.kind) == (peer, kind)]

    def times(self, kind: str, peer: Peer = B) -> list[float]:
        return [event.at for event in self.simulation.traces[peer].events if event.kind == kind]

    @property
    def notes(self) -> list[str]:
        return [fields["text"] for fields in self.reports("note")]

    @property
    def workers(self) -> list[list[Peer]]:
        """Of each epoch."""
        return [list(fields["layers"]) for fields in self.reports("plan")]

    @property
    def seconds(self) -> float:
        return max(outcome.seconds for outcome in self.outcomes.values())

    @property
    def longest_step_s(self) -> float:
        return max(after - before for before, after in pairwise(self.times("step")))

    @property
    def shortest_step_s(self) -> float:
        return min(after - before for before, after in pairwise(self.times("step")))


def train(
    job: Job,
    cluster: Cluster,
    *faults: Fault,
    root: Path | None = None,
    first: int | None = None,
    planned_for: int = 1,
    **more: Any,
) -> Played:
    plan = planning.plan(job, replace(cluster, devices=cluster.devices[:planned_for]))
    told = list[tuple[Peer, Report]]()

    async def program(world: World) -> Outcome:
        folder = root and RunFolder(root / world.me).make()
        return await work(world, job, plan, cluster=cluster, folder=folder, tell=lambda r: told.append((world.me, r)))

    simulation = Simulation(cluster, faults=faults, open=True, seed=job.run.seed, threads=1, **more)
    return Played(simulation.run(program, peers=cluster.peers[:first]), told, simulation)


def strains(peer: Peer, bandwidth: float, *, at: float, seconds: float = 1e9) -> list[Strain]:
    """Of each link of `peer`."""
    links = [ends for ends in permutations((A, B, C), 2) if peer in ends]
    return [Strain(links=frozenset({ends}), at=at, seconds=seconds, bandwidth=bandwidth) for ends in links]


def homes(count: int, *, bandwidth: float = 2e4, reserve: int = 2) -> Cluster:
    """Two members take about 5 s for a step of the small job. The `reserve` is too slow for a stage."""
    return flat(count, latency=0.01, bandwidth=bandwidth, flops=5e5, speed={reserve: 0.01})


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return miniature.write_job(tmp_path_factory.mktemp("llama"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("planner", "steps", "effect"),
    [("even", 20, "activations are sent as standardised/4"), ("op-fence", 40, "training goes on without")],
)
def test_a_link_that_drops_costs_little_more_than_one_that_was_always_slow(
    llama: Path, planner: str, steps: int, effect: str
) -> None:
    job = open_defaults(load(llama, ["batch.size=8", f'plan.name="{planner}"', f"run.steps={steps}"]))
    fast, narrow = (flat(2, latency=1e-3, bandwidth=m * MBIT, flops=1e8, memory_bandwidth=1e10) for m in (5, 0.1))
    slow = train(job, narrow, planned_for=2)
    dropped = train(job, fast, *strains(B, 0.1 * MBIT, at=2.5), planned_for=2)
    assert len(slow.workers) == 1
    assert dropped.workers[0] == [A, B]
    assert dropped.seconds <= 1.5 * slow.seconds
    (note,) = dropped.notes
    assert "Mbit/s instead of 5, so " + effect in note


def test_a_member_is_left_out_while_its_link_is_slow_and_trains_again_afterwards(make_job: MakeJob) -> None:
    outage = strains(B, 300.0, at=12.0, seconds=70.0)
    played = train(make_job(*SMALL, "run.steps=28"), homes(2, bandwidth=1e5), *outage)
    assert [len(workers) for workers in played.workers] == [2, 1, 2]
    dropped, recovered = played.notes
    assert "Mbit/s instead of 0.8, so training goes on without" in dropped
    assert "so training goes on with p" in recovered


def test_steady_links_and_noisy_speeds_cause_no_new_epoch(make_job: MakeJob) -> None:
    random = Random(0)

    def noisy(seconds: Any) -> Any:
        return lambda work, start: seconds(work, start) * random.lognormvariate(0, 0.3)

    played = train(make_job(*SMALL, "run.steps=30"), homes(2), paces={A: noisy, B: noisy})
    assert played.seconds > 100
    assert played.workers == [[A, B]]


def test_cuts_follow_a_speed_that_changes_three_times(make_job: MakeJob) -> None:
    def changing(seconds: Any) -> Any:
        return lambda work, start: seconds(work, start) * (1.0 if 70 < start < 150 else 2.2)

    played = train(make_job(*SMALL, "run.steps=48"), homes(2), paces={B: changing})
    cuts = [fields["layers"] for fields in played.reports("plan")]
    assert len(cuts) == 4
    assert all(before != after for before, after in pairwise(cuts))
    assert [B in note for note in played.notes] == [True, False, True]


def test_a_joiner_measures_its_link_while_the_pool_trains(make_job: MakeJob, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(VirtualWorld, "link", lambda world, to: Link(0.0, math.inf))
    played = train(make_job(*SMALL, "run.steps=12"), homes(3), Arrive(C, 12.0), first=2)
    events = played.simulation.traces[A].events
    measured = [event.fields for event in events if event.kind == "link" and event.fields["to"] == C]
    assert [link["bandwidth_bytes_per_s"] for link in measured] == [pytest.approx(2e4, rel=0.1)]
    assert played.longest_step_s < 1.3 * played.shortest_step_s


@pytest.mark.parametrize("reserve", [0, 2], ids=["host", "friend"])
def test_a_reserve_that_stalls_during_a_checkpoint_is_bypassed_until_it_recovers(
    make_job: MakeJob, tmp_path: Path, reserve: int
) -> None:
    cluster = homes(3, bandwidth=1e6, reserve=reserve)
    stalled = cluster.peers[reserve]
    job = make_job(*SMALL, "run.steps=12", "run.checkpoint_every=4")
    played = train(job, cluster, *strains(stalled, 1.0, at=8.0, seconds=40.0), root=tmp_path)
    assert played.longest_step_s < 1.3 * played.shortest_step_s
    assert not any(fields["rolled_back"] for fields in played.reports("plan", B))
    assert played.reports("plan", B)[-1]["spares"] == [stalled]
    assert played.outcomes[stalled].checkpoint.endswith("12")


def test_a_reserve_that_stalls_at_a_change_is_bypassed(make_job: MakeJob) -> None:
    """Its link still carries the small messages of a ballot, but no report."""
    job = make_job(*SMALL, "run.steps=8")
    played = train(job, homes(3), *strains(C, 60.0, at=8.0), Crash(A, at=12.0))
    assert f"no samples for {C}, whose link has stalled" in played.notes[-1]
    assert played.workers == [[A, B], [B]]
    assert played.outcomes[B].step == 8


def test_a_member_that_keeps_failing_gets_no_stage(make_job: MakeJob) -> None:
    """As a reserve, it is back each time before the other member has ended its pass."""
    lapses = [Freeze(A, 12.0 + 25 * k, 3.0) for k in range(6)]
    played = train(make_job(*SMALL, "run.steps=20", 'run.peer_deadline="1 s"'), homes(2), *lapses, peer_deadline=1.0)
    assert played.workers.count([A, B]) == 2
    assert played.workers[-1] == [B]
    assert f"the connection to {A} keeps failing" in played.notes[-1]
