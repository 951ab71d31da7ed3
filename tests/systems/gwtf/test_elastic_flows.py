"""Pools of peers in an open run: whoever comes, leaves or is lost, the result is that of one process."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from random import Random
from typing import Any, cast
from unittest import mock

import pytest

from runtime.worker.networks import bigram
from shoal.cluster import Cluster
from shoal.core.world import Peer, World
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.worker import Outcome, Report, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Partition
from shoal.simulation.virtual.simulation import Simulation
from shoal.systems.gwtf import finding
from shoal.systems.gwtf.flow_trainer import FlowTrainer
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

STEPS = 3
RUN = (
    *(f"run.steps={STEPS}", "run.eval_every=0", "run.log_every=1", "run.sample=0", "batch={size=12, micro=2}"),
    bigram(layers=2),
    'mixing={name="all-reduce", bucket="16 KiB"}',
    'plan={name="pools", stages=2}',
    'run.precision="float64"',
)
Reports = dict[Peer, list[Report]]
FOUNDERS = 7
"""Three data nodes, and two peers for each of two stages."""


def crowd(n: int) -> Cluster:
    return flat(n, latency=1e-3, bandwidth=1e7, flops=7e7, memory_bandwidth=2e8)


@pytest.fixture(scope="module")
def train(make_job: Callable[..., Job]) -> Iterator[Callable[..., tuple[dict[Peer, Outcome], float]]]:
    """What became of each peer that was not killed, and when."""
    job = make_job(*RUN)
    plan = planning.plan(job, crowd(FOUNDERS))
    rounds = finding.ROUNDS
    finding.ROUNDS = 8  # any flows will do

    def train(
        *faults: Fault, seed: int = 0, steps: int = STEPS, reports: Reports | None = None, **settings: float
    ) -> tuple[dict[Peer, Outcome], float]:
        longer = job.model_copy(update={"run": job.run.model_copy(update={"steps": steps})})

        async def program(world: World) -> Outcome:
            tell = None if reports is None else reports[world.me].append
            return await work(world, longer, plan, tell=tell or (lambda _: None), cluster=cluster)

        cluster = crowd(FOUNDERS + 2)
        more = {"network_seed": seed, "seed": job.run.seed, "threads": 1}
        simulation = Simulation(cluster, faults=faults, open=True, **cast(Any, more | settings))
        return simulation.run(program, peers=cluster.peers[:FOUNDERS]), simulation.now

    yield train
    finding.ROUNDS = rounds


@pytest.fixture(scope="module")
def undisturbed(train: Callable[..., tuple[dict[Peer, Outcome], float]]) -> tuple[float, float]:
    """The held-out loss, and how long it takes."""
    outcomes, seconds = train()
    assert {outcome.step for outcome in outcomes.values()} == {STEPS}
    return cast(float, outcomes["p0000"].eval_loss), seconds


def faults(seed: int, seconds: float) -> list[Fault]:
    """One peer dies at any moment before the end, or two of unlike pools; or one comes early."""
    random = Random(seed)
    if seed % 4 == 3:
        return [Arrive("p0007", random.uniform(0, 0.1 * seconds))]
    dead = random.choice([["p0000"], ["p0001"], ["p0002"], ["p0003", "p0004"], ["p0005", "p0006"], ["p0001", "p0002"]])
    return [Crash(peer, at=random.uniform(0, 0.8 * seconds)) for peer in dead]


@pytest.mark.parametrize("seed", some(range(1, 301), 2))
def test_failures_and_joins_do_not_change_the_result(
    train: Callable[..., tuple[dict[Peer, Outcome], float]], undisturbed: tuple[float, float], seed: int
) -> None:
    """In float64 to 1e-9: no micro-batch was lost, or counted twice."""
    loss, seconds = undisturbed
    outcomes, _ = train(*faults(seed, seconds), seed=seed)
    for outcome in outcomes.values():
        assert outcome.step == STEPS and outcome.eval_loss == pytest.approx(loss, abs=1e-9)


def test_a_peer_joins_after_the_others_have_found_their_flows(
    train: Callable[..., tuple[dict[Peer, Outcome], float]], undisturbed: tuple[float, float]
) -> None:
    reported: Reports = defaultdict(list)
    with (
        mock.patch.object(finding, "ROUNDS", 24),
        mock.patch.object(FlowTrainer, "take_over", autospec=True, side_effect=FlowTrainer.take_over) as take_over,
    ):
        outcomes, _ = train(Arrive("p0007", 0.5 * undisturbed[1]), steps=5, reports=reported, wait_deadline=20.0)
    assert any(before and before.flows for _, before, *_ in (call.args for call in take_over.call_args_list))
    assert [outcome.step for outcome in outcomes.values()] == [5] * (FOUNDERS + 1)
    assert any(report.kind == "step" for report in reported["p0007"])


def test_the_sides_of_a_network_partition_reunite(train: Callable[..., tuple[dict[Peer, Outcome], float]]) -> None:
    """Each has all stages. The smaller side joins the larger, and no report is repeated."""
    reported: Reports = defaultdict(list)
    apart = Partition((("p0000", "p0001", "p0002"),), at=0.3, seconds=0.2)
    outcomes, _ = train(apart, steps=9, reports=reported, peer_deadline=0.15, wait_deadline=20.0)
    assert {outcome.step for outcome in outcomes.values()} == {9} and len(outcomes) == FOUNDERS
    for reports in reported.values():
        assert [len(report.fields["peers"]) for report in reports if report.kind == "members"] in ([3, 7], [4, 7])
        steps = [report.fields["step"] for report in reports if report.kind == "step"]
        assert steps == sorted({*steps}) and steps[-1] == 9


def test_without_checkpoints_the_loss_of_a_whole_pool_repeats_the_run(
    train: Callable[..., tuple[dict[Peer, Outcome], float]], undisturbed: tuple[float, float]
) -> None:
    loss, seconds = undisturbed
    outcomes, _ = train(Crash("p0001", at=seconds / 2), Crash("p0004", at=seconds / 2))
    assert [outcome.eval_loss for outcome in outcomes.values()] == pytest.approx([loss] * (FOUNDERS - 2), abs=1e-9)


@pytest.mark.quick
def test_a_step_that_outlasts_failures_does_not_wait_for_background_work() -> None:
    """A checkpoint's copies start during the next step, and never arrive if their sender has seen a failure."""

    async def program(world: World) -> float:
        async def replicate() -> None:
            await world.sleep(0.5)
            await world.spawn(world.sleep(100.0), "copy")

        async def epoch() -> float:
            world.spawn(replicate(), "checkpoint")
            await world.attempt(world.sleep(1.0), lasting=True)
            return world.now()

        await world.regroup(0)
        return await world.attempt(epoch())

    assert Simulation(crowd(1), open=True).run(program) == {"p0000": pytest.approx(1.0)}
