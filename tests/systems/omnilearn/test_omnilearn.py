"""OmniLearn: the controller by itself, and what a run with adapted shares computes and how long it takes."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from runtime.worker.networks import bigram
from runtime.worker.pipelines import single_process
from shoal import cluster as clusters
from shoal.core.world import World
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.step.batch_shares import BatchController
from shoal.runtime.worker import Outcome, RunFolder, work
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.simulation import Jitter, Simulation
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
PLAIN = (
    'run.precision="float64"',
    bigram(),
    'optimizer={name="adamw", lr=1e-2, weight_decay=0.1, betas=[0.9, 0.95], clip=0.5}',
    "batch={size=24, micro=6, adapt_every=2}",
)


def test_times_in_proportion_to_shares_are_equal_after_one_step() -> None:
    speeds = [1.0, 2.0, 4.0, 5.0]
    controller = BatchController([300, 300, 300, 300], dead_band=0.0)
    new = controller.update([b / s for b, s in zip([300] * 4, speeds, strict=True)])
    assert new == [100, 200, 400, 500]
    assert controller.update([b / s for b, s in zip(new, speeds, strict=True)]) == new


def test_within_the_dead_band_nothing_moves() -> None:
    controller = BatchController([10, 12, 14])
    assert controller.update([1.0, 1.1, 0.9]) == [10, 12, 14]
    assert controller.update([1.0, 1.0, 0.4]) != [10, 12, 14]


def test_a_slow_workers_samples_go_to_the_others() -> None:
    assert BatchController([100, 100, 100]).update([1.0, 1.0, 3.0]) == [129, 128, 43]


@given(st.data())
def test_shares_are_whole_and_positive_and_keep_their_sum(data: st.DataObject) -> None:
    n = data.draw(st.integers(1, 8))
    shares = data.draw(st.lists(st.integers(1, 60), min_size=n, max_size=n))
    controller = BatchController(shares, dead_band=data.draw(st.sampled_from([0.0, 0.2])))
    for _ in range(3):
        times = data.draw(st.lists(st.floats(1e-6, 1e6), min_size=n, max_size=n))
        new = controller.update(times)
        assert sum(new) == sum(shares) and min(new) >= 1, (shares, times, new)


def seconds_of(job: Job, **disturbance: object) -> tuple[float, list[list[int]]]:
    """Of the last five steps in virtual time, one of them; and every change of shares."""
    cluster = flat(3, flops=1e7, bandwidth=1e12)  # its steps are computing alone
    plan = planning.plan(job, cluster)
    simulation = Simulation(cluster, seed=job.run.seed, threads=1, **disturbance)  # type: ignore[arg-type]
    simulation.run(lambda w: work(w, job, plan))
    events = simulation.traces["p0000"].events
    at = {e.fields["step"]: e.at for e in events if e.kind == "step"}
    last = max(at)
    return (at[last] - at[last - 5]) / 5, [list(e.fields["shares"].values()) for e in events if e.kind == "shares"]


def test_a_straggler_gets_less_and_the_steps_become_shorter(make_job: MakeJob) -> None:
    jitter = Jitter(kind="none", straggler="p0002", slowdown=3.0)
    adapted, changes = seconds_of(make_job(*PLAIN, "run.steps=12"), jitter=jitter)
    fixed, none = seconds_of(make_job(*PLAIN, "run.steps=12", "batch.adapt_every=0"), jitter=jitter)
    assert none == [] and changes and changes[-1][2] in (3, 4) and sum(changes[-1]) == 24
    assert adapted < 0.52 * fixed  # 12 units of time instead of 24, which three times 8 samples take


def test_any_shares_train_like_one_process(make_job: MakeJob) -> None:
    job = make_job(*PLAIN, "run.steps=5", 'mixing={name="all-reduce"}')
    cluster = clusters.local(3, islands=1)
    plan = planning.plan(job, cluster)

    async def train(world: World) -> dict[str, torch.Tensor]:
        parts = assemble(world, job, plan)
        for t in range(5):
            await parts.trainer.step(t)
        assert parts.loaded is not None
        return {name: p.detach().clone() for name, p in parts.loaded.model.named_parameters()}

    jitter = Jitter(kind="none", straggler="worker-1", slowdown=3.0)
    simulation = Simulation(cluster, seed=job.run.seed, threads=1, jitter=jitter)
    results = simulation.run(train)
    assert any(e.kind == "shares" for e in simulation.traces["worker-0"].events)
    expected = single_process(job, 5)
    for values in results.values():
        for name, value in values.items():
            torch.testing.assert_close(value, expected[name], rtol=0, atol=1e-10)


@pytest.mark.parametrize("mixing", ['{name="all-reduce"}', '{name="gossip", topology="ring"}'])
def test_a_resumed_run_keeps_its_adapted_shares(make_job: MakeJob, tmp_path: Path, mixing: str) -> None:
    jitter = Jitter(kind="none", straggler="p0002", slowdown=3.0)
    cluster = flat(3, flops=1e7, bandwidth=1e12)

    def run(steps: int, folder: str, *, resume: bool = False) -> dict[str, Outcome]:
        job = make_job(*PLAIN, f"run.steps={steps}", f"mixing={mixing}", 'schedule.name="constant"')
        plan = planning.plan(job, cluster)
        place = RunFolder(tmp_path / folder).make()
        simulation = Simulation(cluster, seed=job.run.seed, threads=1, jitter=jitter)
        return simulation.run(lambda w: work(w, job, plan, folder=place, resume=resume))

    whole = run(8, "whole")
    run(4, "cut")
    rest = run(8, "cut", resume=True)
    assert [o.digest for o in rest.values()] == [o.digest for o in whole.values()]


def test_adaptive_shares_are_refused_with_dropping_or_pipelines(make_job: MakeJob) -> None:
    with pytest.raises(UserError, match=r"adapt_every.*skipped micro-batches would make a slow worker look fast"):
        make_job('batch={size=8, micro=1, adapt_every=2, drop_after="1 s"}')
    with pytest.raises(UserError, match=r"batch.adapt_every: oscars lets workers skip steps"):
        seconds_of(make_job("batch.adapt_every=2", 'mixing={name="oscars"}'))
    job = make_job("batch.adapt_every=2", 'plan={name="even"}', bigram())
    with pytest.raises(UserError, match=r"batch.adapt_every: the stages of a pipeline"):
        planning.plan(job, clusters.local(2))
