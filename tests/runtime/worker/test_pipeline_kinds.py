"""Pipelines of other shapes: several routes, frozen stages, networks with running statistics, and bad luck."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
import torch

from runtime.worker.networks import NET, bigram
from runtime.worker.pipelines import BASE, largest_difference, planned, route, single_process, trained
from shoal import cluster as clusters
from shoal.core.plan import Plan
from shoal.core.world import World
from shoal.errors import UserError
from shoal.job import Job, load
from shoal.planners import Draft
from shoal.runtime.worker.worker import assemble
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.faults import Delay
from shoal.simulation.virtual.simulation import Simulation
from soak import some

pytestmark = pytest.mark.system


@pytest.mark.parametrize(("first", "second"), [([2], [2]), ([1, 4], [3]), ([2], [])], ids=["alike", "unlike", "whole"])
def test_two_routes_equal_one_process_on_the_joined_batch(job_file: Path, first: list[int], second: list[int]) -> None:
    """Hybrid: pipelines cut alike or not, with 4 and 3 samples, and one of them may be a single device."""
    job = load(job_file, BASE)
    a = len(first) + 1
    b = len(second) + 1

    def make(count: int) -> Draft:
        one = route(4, [*range(a)], first, count)
        two = route(3, [*range(a, a + b)], second, count)
        return Draft(routes=(one, two), micro=2)

    actual = trained(job, planned(job, a + b, make), a + b)
    assert largest_difference(actual, single_process(job, micro={0: 4, 1: 3})) < 1e-10


def test_gossip_between_pipelines_keeps_their_mean_near(job_file: Path) -> None:
    job = load(job_file, (*BASE, 'mixing={name="gossip", topology="complete", bucket="2 KiB"}'))

    def make(count: int) -> Draft:
        return Draft(routes=(route(4, [0, 1], [3], count), route(3, [2, 3], [3], count)), micro=2)

    actual = trained(job, planned(job, 4, make), 4)
    for name, value in actual["worker-0"].items():
        assert torch.allclose(value, actual["worker-2"][name], atol=0.2)
        assert not torch.equal(value, actual["worker-2"][name])


@pytest.mark.parametrize(
    "mixing",
    [
        'name="local-sgd", period=1',
        'name="diloco", period=1, outer_lr=1.0, outer_momentum=0.0',
        'name="gossip", topology="complete", order="adapt-then-combine"',
        'name="stochastic-gradient-push", topology="complete"',
    ],
)
def test_averaging_after_every_step_of_sgd_is_all_reduce(job_file: Path, mixing: str) -> None:
    """Pipelines with equal shares, cut unlike: each block is averaged by those who hold it."""
    sgd = (*BASE, bigram(layers=2), "optimizer={name='sgd', lr=0.1}", "batch={size=8, micro=2}")
    job = load(job_file, (*sgd, f'mixing={{{mixing}, bucket="2 KiB"}}'))
    plain = load(job_file, sgd)

    def make(count: int) -> Draft:
        return Draft(routes=(route(4, [0, 1], [2], count), route(4, [2, 3], [3], count)), micro=2)

    result, expected = (trained(each, planned(each, 4, make), 4) for each in (job, plain))
    for peer, own in result.items():
        assert largest_difference({peer: own}, expected[peer]) < 1e-10


@pytest.mark.each_value_once
@pytest.mark.parametrize("recompute", ["true", "false"])
@pytest.mark.parametrize("schedule", ["1f1b", "zero-bubble"])
def test_running_statistics_are_those_of_one_process(job_file: Path, schedule: str, recompute: str) -> None:
    """No update by planning, none by recomputation."""
    plan_text = f'plan={{schedule="{schedule}", recompute={recompute}}}'
    job = load(job_file, (*BASE[3:], *NET, "batch={size=8, micro=2}", plan_text))
    plan = planned(job, 3, lambda n: Draft(routes=(route(8, [0, 1, 0, 2], [1, 2, 3], n),), micro=2))
    assert largest_difference(trained(job, plan, 3), single_process(job)) < 1e-10


@pytest.mark.parametrize("frozen", ["stem", "blocks.1", "head"])
def test_a_stage_may_have_nothing_to_train(job_file: Path, frozen: str) -> None:
    """No gradient goes beyond the first trainable stage."""
    job = load(job_file, (*BASE[3:], *NET, f'model.args={{freeze="{frozen}"}}', "batch={size=8, micro=2}"))
    plan = planned(job, 4, lambda n: Draft(routes=(route(8, [0, 1, 2, 3], [1, 2, 3], n),), micro=2))
    assert largest_difference(trained(job, plan, 4), single_process(job)) < 1e-10
    assert plan.routes[0].edges[0].gradient == (frozen != "stem")


def test_no_gradient_goes_beyond_the_first_trainable_stage(job_file: Path) -> None:
    """Bytes by hand, of 8 samples of 4 × 5 × 5 values in float64 that cross three cuts."""
    sent = {}
    for frozen in ("", "stem"):
        job = load(job_file, (*BASE[3:], *NET, f'model.args={{freeze="{frozen}"}}', "batch={size=8, micro=2}"))
        plan = planned(job, 4, lambda n: Draft(routes=(route(8, [0, 1, 2, 3], [1, 2, 3], n),), micro=2))

        async def program(world: World, job: Job = job, plan: Plan = plan) -> int:
            parts = assemble(world, job, plan)
            await parts.trainer.step(0)
            return world.sent_bytes

        sent[frozen] = Simulation(clusters.local(4, islands=2), seed=0, threads=1).run(program, peers=plan.peers)
    values = 8 * 100 * 8
    number = 8
    whole = {"worker-0": values + 3 * number, "worker-1": 2 * values + number, "worker-2": 2 * values + number}
    assert sent[""] == {**whole, "worker-3": values + 3 * number + number}
    assert sent["stem"] == {**sent[""], "worker-1": values + number}


def test_a_gradient_that_is_not_finite_is_left_out_at_all_stages(job_file: Path) -> None:
    """The stages decide together."""
    job = load(job_file, (*BASE[3:], *NET, "batch={size=8, micro=2}", "optimizer.lr=1e200", "run.max_bad_steps=5"))
    plan = planned(job, 3, lambda n: Draft(routes=(route(8, [0, 1, 2], [1, 3], n),), micro=2))

    async def program(world: World) -> None:
        parts = assemble(world, job, plan)
        for t in range(3):
            await parts.trainer.step(t)

    simulation = Simulation(clusters.local(3, islands=2), seed=0, threads=1)
    simulation.run(program, peers=plan.peers)
    events = [trace.events for trace in simulation.traces.values()]
    seen = [[event.fields["step"] for event in one if event.kind == "nonfinite"] for one in events]
    assert seen[0] and seen == [seen[0]] * 3


def test_evaluation_is_that_of_the_whole_model(job_file: Path) -> None:
    """The loss that is told is the real one."""
    job = load(job_file, (*BASE, bigram(layers=2, dropout=0.3), "run.eval_batches=3"))
    reported = {}
    for workers in (1, 3):
        cuts = [2, 4] if workers == 3 else []

        def make(count: int, workers: int = workers, cuts: list[int] = cuts) -> Draft:
            return Draft(routes=(route(7, [*range(workers)], cuts, count),), micro=2)

        plan = planned(job, workers, make)
        reports = []
        done = rehearse(job, clusters.local(workers, islands=min(2, workers)), plan, tell=reports.append)
        assert done.error is None
        reported[workers] = [r.fields["loss"] for r in reports if r.kind in ("step", "eval")]
    assert reported[1] == pytest.approx(reported[3], abs=1e-10) and all(loss > 0 for loss in reported[3])


def unlucky(seed: int, job_file: Path) -> None:
    """One rehearsal in timing mode of a random plan, with messages that come late."""
    draw = random.Random(seed)
    schedule = draw.choice(["gpipe", "1f1b", "interleaved", "zero-bubble"])
    size = draw.randint(1, 8)
    micro = draw.randint(1, 3)
    sets = (f"batch={{size={size}, micro={min(size, micro)}}}", f'plan={{schedule="{schedule}"}}', "run.steps=2")
    job = load(job_file, (*BASE, *sets))
    workers = draw.randint(1, 4)

    def make(count: int) -> Draft:
        cuts = sorted(draw.sample(range(1, count), draw.randint(0, min(count - 1, 4))))
        devices = [draw.randrange(workers) for _ in range(len(cuts) + 1)]
        for d in range(workers):  # everybody has something to do
            if d not in devices and d < len(devices):
                devices[d] = d
        return Draft(routes=(route(size, devices, cuts, count),), micro=min(size, micro))

    plan = planned(job, workers, make)
    faults = [Delay(draw.choice([0.001, 0.5, 20.0]), seed)]

    async def program(world: World) -> float:
        parts = assemble(world, job, plan)
        for t in range(2):
            await parts.trainer.step(t)
        return world.now()

    cluster = clusters.local(workers, islands=min(2, workers))
    simulation = Simulation(cluster, numeric=False, seed=seed, network_seed=seed, threads=1, faults=faults)
    assert set(simulation.run(program, peers=plan.peers)) == set(plan.peers)


def test_no_order_of_messages_deadlocks(job_file: Path) -> None:
    """A virtual world proves a deadlock instead of hanging."""
    for seed in some(range(80), 16):
        unlucky(seed, job_file)


@pytest.mark.slow
def test_no_order_of_messages_deadlocks_in_thousands_of_tries(job_file: Path) -> None:
    for seed in range(80, 2080):
        unlucky(seed, job_file)


def test_a_plan_of_another_graph_is_refused(job_file: Path) -> None:
    job = load(job_file, (*BASE, bigram(layers=2)))
    plan = planned(job, 2, lambda n: Draft(routes=(route(7, [0, 1], [3], n),), micro=2))
    other = load(job_file, (*BASE, bigram(layers=2, width=24)))
    with pytest.raises(UserError, match="not the one that was planned"):
        trained(other, plan, 2, 1)


@pytest.mark.parametrize("mixing", ['name="oscars"', 'name="hierarchical", topology="ring"'])
def test_mixings_of_whole_models_are_refused(job_file: Path, mixing: str) -> None:
    job = load(job_file, (*BASE, f"mixing={{{mixing}}}"))

    def make(count: int) -> Draft:
        return Draft(routes=(route(4, [0, 1], [3], count), route(3, [2, 3], [3], count)), micro=2)

    with pytest.raises(UserError, match=r"mixing\.name.*stages") as caught:
        planned(job, 4, make)
    assert "data-parallel" in caught.value.hint
