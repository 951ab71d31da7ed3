"""Training along flows: the gradients of one process, whoever is lost."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest
from torch import Tensor

from runtime.worker.networks import PERCEPTRON
from runtime.worker.pipelines import BASE, largest_difference, planned, route, single_process, trained
from shoal import cluster as clusters
from shoal.core.state import Block
from shoal.core.world import World
from shoal.errors import PeerLost
from shoal.job import load
from shoal.planners import Draft
from shoal.runtime.step.compute import micro_batches
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.faults import Crash
from shoal.simulation.virtual.simulation import Simulation
from shoal.systems.gwtf.flow_step import FlowStep
from shoal.systems.gwtf.flow_trainer import FlowTrainer
from soak import some

pytestmark = pytest.mark.system

POOLS = {
    "two of each": [([0, 2, 0], 3), ([1, 3, 1], 4)],
    "unequal": [([0, 1, 0], 3), ([0, 2, 0], 2), ([0, 3, 0], 2)],
    "four stages": [([0, 2, 4, 0], 3), ([1, 3, 4, 1], 4)],
}


def drafted(routes: list[tuple[list[int], int]], count: int) -> Draft:
    cuts = [1, *range(2, len(routes[0][0]) - 1), count - 2]
    return Draft(routes=tuple(route(share, devices, cuts, count) for devices, share in routes), micro=2, flows=True)


@pytest.mark.parametrize("pools", POOLS)
def test_flows_train_like_one_process(job_file: Path, pools: str) -> None:
    """With a tied embedding at the data nodes, and clipping by the norm over all stages."""
    routes = POOLS[pools]
    job = load(job_file, BASE)
    workers = 1 + max(device for devices, _ in routes for device in devices)
    plan = planned(job, workers, lambda n: drafted(routes, n))
    assert largest_difference(trained(job, plan, workers), single_process(job)) < 1e-10


SPARE = [([0, 2, 5, 0], 6), ([1, 3, 6, 1], 5), ([1, 4, 7, 1], 5)]
"""Two data nodes, and two stages with three peers each."""


@dataclass(frozen=True)
class Gathered:
    """What those who were left had when all micro-batches were through.

    Args:
        counts: (micro-batch, stage) → how often it is in somebody's gradients.
        gradients: the mean, by block.
        forwards: forward passes that they computed.
        aware: they knew of every loss.
    """

    counts: Counter[tuple[int, int]]
    gradients: dict[str, Tensor]
    forwards: int
    aware: bool


def gathered(job_file: Path, faults: Sequence[Crash] = (), seed: int = 0) -> tuple[Gathered, float]:
    """The gradients of one step, and when it was over."""
    job = load(job_file, (*BASE, *PERCEPTRON, "batch={size=16, micro=2}"))
    plan = planned(job, 8, lambda n: drafted(SPARE, n))
    dead = {fault.peer for fault in faults}

    async def program(world: World) -> tuple[FlowStep, list[Block]]:
        parts = assemble(world, job, plan)
        for stage in parts.trainer.pipeline.stages.values():
            stage.watch.begin()
        assert isinstance(parts.trainer, FlowTrainer)
        parts.trainer._steps = 1  # the plain ways will do
        micros = micro_batches(parts.trainer.samples(0), 2)
        step = parts.trainer._computation(0, micros, lambda key: None)
        await step.compute()
        await step.seal()
        return step, parts.blocks

    simulation = Simulation(clusters.local(8, islands=2), faults=faults, network_seed=seed, threads=1)
    results = simulation.run(program, peers=plan.peers, return_exceptions=True)
    left = {peer: result for peer, result in results.items() if not (peer in dead and isinstance(result, PeerLost))}
    sums: dict[str, Tensor] = {}
    for result in left.values():
        if isinstance(result, Exception):
            raise result
        for block in result[1]:
            sums[block.spec.name] = sums.get(block.spec.name, 0.0) + block.wire[: block.numel + 1].clone()
    spans = [span for peer in left for span in simulation.traces[peer].spans if span.name == "forward"]
    actual = Gathered(
        Counter(job for step, _ in left.values() for job in step.step_log.done),
        {name: wire[:-1] / wire[-1] for name, wire in sums.items()},
        len(spans),
        all(step.gone == results.keys() - left.keys() for step, _ in left.values()),
    )
    return actual, simulation.now


def test_any_failure_recomputes_only_the_lost_stage(job_file: Path) -> None:
    """Each micro-batch is in the gradients of every stage once, though one or two peers die. Those who are left have
    computed as many forward passes as there are, so nothing of theirs was computed a second time."""
    whole, seconds = gathered(job_file)
    assert set(whole.counts.values()) == {1} and len(whole.counts) == whole.forwards == 8 * 4
    noticed = 0
    for seed in some(range(600), 5):
        random = Random(seed)
        faults = [
            Crash(f"worker-{k}", at=random.uniform(0, seconds))
            for k in random.sample(range(1, 8), random.choice([1, 1, 2]))
        ]
        result, _ = gathered(job_file, faults, seed)
        if result.aware:  # else the loss is noticed when gradients are to be exchanged
            noticed += 1
            assert result.counts == whole.counts and result.forwards == whole.forwards, seed
            for name, expected in whole.gradients.items():
                assert float((result.gradients[name] - expected).abs().max()) < 1e-10, seed
    assert noticed > 0


def test_a_peer_that_computes_nothing_keeps_its_time_per_micro_batch(job_file: Path) -> None:
    """One micro-batch takes one peer of each pool. The others wait, and must not look slower to the next search."""
    job = load(job_file, (*BASE, *PERCEPTRON, "batch={size=16, micro=2}"))
    plan = planned(job, 8, lambda n: drafted(SPARE, n))

    async def program(world: World) -> tuple[float, float]:
        trainer = assemble(world, job, plan).trainer
        assert isinstance(trainer, FlowTrainer)
        trainer._steps = 1  # no search
        trainer.samples = lambda t: range(2)
        before = trainer._finder(0, 1)._seconds
        await trainer.step(0)
        return before, trainer._finder(1, 1)._seconds

    simulation = Simulation(clusters.local(8, islands=2), threads=1)
    results = simulation.run(program, peers=plan.peers)
    idle = [peer for peer in plan.peers if all(span.name != "forward" for span in simulation.traces[peer].spans)]
    assert idle
    for peer in idle:
        before, after = results[peer]
        assert after == before
