"""Workers come, leave and are lost at any moment, and the others train on."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, cast

import pytest
import torch

from elastic.checks import EQUAL
from elastic.schedules import MIXINGS
from runtime.worker.networks import bigram
from shoal.cluster import Cluster
from shoal.core.loading import load as load_ingredients
from shoal.core.plan import Plan
from shoal.core.state import checkpoint
from shoal.core.state.transfer import State
from shoal.core.world import Peer, World
from shoal.data import samples_at
from shoal.elastic.replicas.member_state import BucketMove
from shoal.elastic.replicas.replica_transfer import ReplicaTransfer
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.step.trainer import Trainer
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Jitter, Part, Partition
from shoal.simulation.virtual.simulation import Simulation
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

STEPS, BATCH = 12, 12
RUN_S = 1.2
"""About so long take the steps."""
RUN = (
    *(f"run.steps={STEPS}", "run.eval_every=0", "run.log_every=4", "run.sample=0", f"batch.size={BATCH}"),
    *("batch.micro=4", "data.sequence=28"),
    bigram(),
)
WITH_GPT = ("model={args={layers=1, width=16, heads=2}}", "data.sequence=16", "batch.micro=2")
"""For tests whose faults are timed for this model."""
ALL_REDUCE = MIXINGS["all-reduce"]
PLANS: dict[str, Plan] = {}
Reports = list[tuple[Peer, Report]]


def crowd(n: int) -> Cluster:
    return flat(n, latency=1e-3, bandwidth=1e7, flops=7e7, memory_bandwidth=2e8)


def planned(job: Job, n: int) -> Plan:
    """Planning takes longer than training, and makes the same of all these jobs but for the mixing."""
    key = repr((n, job.model, job.data, job.batch, job.run.precision, job.mixing.bucket))
    if key not in PLANS:
        PLANS[key] = planning.plan(job, crowd(n))
    (sync,) = PLANS[key].sync
    return replace(PLANS[key], sync=(replace(sync, mixing=job.mixing.name, topology=job.mixing.topology),))


def train(
    job: Job, n: int, *faults: Fault, first: int | None = None, seed: int = 0, folder: Path | None = None, **more: Any
) -> tuple[dict[Peer, Outcome], Reports]:
    """What became of each worker that was not killed, and what all were told. The `first` ones begin the run."""
    cluster = crowd(n)
    reports = Reports()
    begin = cluster.peers[: first or n]
    plan = planned(job, len(begin))
    runs = None if folder is None else RunFolder(folder).make()

    async def program(world: World) -> Outcome:
        return await work(world, job, plan, folder=runs, tell=lambda report: reports.append((world.me, report)), **more)

    settings = {"seed": job.run.seed, "threads": 1, "peer_deadline": 0.15, "wait_deadline": 20.0}
    simulation = Simulation(cluster, faults=faults, open=True, network_seed=seed, **cast(Any, settings))
    return simulation.run(program, peers=begin), reports


@pytest.fixture(scope="module")
def undisturbed(make_job: Callable[..., Job]) -> float:
    """The held-out loss of a single worker that sees all samples."""
    return cast(float, train(make_job(*RUN, ALL_REDUCE), 1)[0]["p0000"].eval_loss)


@pytest.mark.each_value_once
@pytest.mark.parametrize("at", some([k * RUN_S / 60 for k in range(60)], 2))
@pytest.mark.parametrize(("end", "peer"), [(Crash, "p0000"), (Crash, "p0001"), (Part, "p0000")])
def test_survivors_train_like_one_process(
    make_job: Callable[..., Job], undisturbed: float, end: Callable[[Peer, float], Fault], peer: Peer, at: float
) -> None:
    """That saw the same samples: all of them, each once. And they hold the same bits."""
    outcomes, _ = train(make_job(*RUN, ALL_REDUCE), 3, end(peer, at))
    stayed = [outcome for outcome in outcomes.values() if not outcome.stopped]
    assert len(stayed) >= 2 and len({outcome.digest for outcome in stayed}) == 1
    for outcome in stayed:
        assert (outcome.step, outcome.again, outcome.twice) == (STEPS, 0, 0)
        assert outcome.eval_loss == pytest.approx(undisturbed, rel=1e-5)


@pytest.mark.parametrize("at", some([k * RUN_S / 60 for k in (20, *range(50))], 1))
def test_a_joiner_gets_the_state_of_the_others(make_job: Callable[..., Job], undisturbed: float, at: float) -> None:
    outcomes, reports = train(make_job(*RUN, ALL_REDUCE), 3, Arrive("p0002", at), first=2)
    assert len({outcome.digest for outcome in outcomes.values()}) == 1
    assert outcomes["p0002"].eval_loss == pytest.approx(undisturbed, rel=1e-5)
    (came,) = [report.fields for peer, report in reports if peer == "p0000" and report.kind == "members"]
    assert (came["came"], came["left"], came["again"]) == (["p0002"], [], 0)


def test_a_member_that_leaves_between_the_last_step_and_the_final_model_has_stopped(
    make_job: Callable[..., Job], tmp_path: Path
) -> None:
    periodic = ("run.checkpoint_every=3", "run.eval_every=5", "run.eval_batches=8")
    job = make_job(*RUN, *WITH_GPT, "run.steps=20", *periodic, MIXINGS["gossip"])
    arrivals = Arrive("p0004", 0.0194), Arrive("p0003", 0.6279)
    ends = Crash("p0001", 0.647), Part("p0003", 0.9286), Crash("p0004", 0.9542)
    outcomes, _ = train(job, 5, *arrivals, *ends, first=3, seed=20, folder=tmp_path)
    assert (outcomes["p0003"].step, outcomes["p0003"].stopped) == (20, True)
    assert (outcomes["p0000"].step, outcomes["p0000"].stopped) == (20, False)


@pytest.mark.parametrize(("seed", "mixing"), some([(seed, name) for seed in range(20) for name in MIXINGS], 3))
def test_the_sides_of_a_network_partition_reunite(make_job: Callable[..., Job], seed: int, mixing: str) -> None:
    random = Random(seed)
    apart = Partition((("p0000", "p0002"),), random.uniform(0.1, 0.4) * RUN_S, random.uniform(0.2, 0.4) * RUN_S)
    job = make_job(*RUN, f"run.steps={2 * STEPS}", MIXINGS[mixing])
    outcomes, reports = train(job, random.randint(3, 4), apart, seed=seed)
    assert {outcome.step for outcome in outcomes.values()} == {2 * STEPS}
    assert len({outcome.twice for outcome in outcomes.values()}) == 1
    if mixing in EQUAL:
        assert len({outcome.digest for outcome in outcomes.values()}) == 1
    last = [report.fields for peer, report in reports if peer == "p0000" and report.kind == "members"][-1]
    assert last["peers"] == sorted(outcomes)


@pytest.mark.parametrize("came", [(), (0.1,), (0.05, 0.15)])
@pytest.mark.parametrize("at", some([k * RUN_S / 60 for k in (25, *range(10, 35))], 1))
def test_no_sample_is_lost(
    make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch, at: float, came: tuple[float, ...]
) -> None:
    """What a lost worker has learnt since the others heard of it is learnt again, and everything else once; also if
    others came in between, so many seconds before."""
    drawn = dict[tuple[Peer, int], list[int]]()
    original = Trainer.samples

    def samples(self: Trainer, t: int) -> Any:
        drawn[self.world.me, t] = result = list(original(self, t))
        return result

    monkeypatch.setattr(Trainer, "samples", samples)
    job = make_job(*RUN, MIXINGS["diloco"])
    arrivals = [Arrive(f"p{3 + k:04d}", at - before) for k, before in enumerate(came)]
    outcomes, reports = train(job, 3 + len(came), *arrivals, Crash("p0001", at), first=3)
    again = outcomes["p0000"].again
    last = max(t for peer, t in drawn if peer == "p0001")
    (heard,) = {report.fields["kept"]["p0001"] for _, report in reports if "p0001" in report.fields.get("kept", ())}
    assert heard in (last // 4 * 4, (last + 1) // 4 * 4)  # its steps in whole rounds; the last may have come to an end
    kept = [i for (peer, t), ids in drawn.items() if peer != "p0001" or t < heard for i in ids]
    train_set = load_ingredients(job).corpus.train
    assert sorted(kept) == sorted(samples_at(train_set, job.run.seed, [(0, STEPS * BATCH - again)]))


def test_a_run_resumes_after_all_members_have_left(
    make_job: Callable[..., Job], undisturbed: float, tmp_path: Path
) -> None:
    """The last one saves. Then another one begins, and who comes back takes over from it."""
    job = make_job(*RUN, ALL_REDUCE)
    outcomes, _ = train(job, 2, Part("p0000", 0.3 * RUN_S), Part("p0001", 0.5 * RUN_S), folder=tmp_path)
    assert all(outcome.stopped for outcome in outcomes.values())
    left = outcomes["p0001"].step
    assert outcomes["p0000"].step < left < STEPS and checkpoint.committed(tmp_path / "checkpoints")[-1] == left
    outcomes, reports = train(job, 2, Arrive("p0001", 0.1), first=1, folder=tmp_path, resume=True)
    assert next(report.fields["first_step"] for _, report in reports if report.kind == "start") == left
    for outcome in outcomes.values():
        assert outcome.eval_loss == pytest.approx(undisturbed, rel=1e-5)


def test_checkpoints_do_not_wait_for_a_slow_worker(make_job: Callable[..., Job], tmp_path: Path) -> None:
    """And when all are lost, they go on from it, whatever was under way."""
    job = make_job(*RUN, "run.steps=20", "data.sequence=16", "run.checkpoint_every=5", MIXINGS["decoupled"])
    cluster = crowd(3)
    plan = planned(job, 3)
    folder = RunFolder(tmp_path).make()

    async def program(world: World) -> Outcome:
        return await work(world, job, plan, folder=folder)

    slow = Jitter(straggler="p0002", slowdown=8)
    crashes = [Crash(peer, at=1.0) for peer in cluster.peers]
    simulation = Simulation(cluster, faults=crashes, open=True, jitter=slow, seed=job.run.seed, threads=1)
    simulation.run(program, return_exceptions=True)
    steps = [event.at for event in simulation.traces["p0000"].events if event.kind == "step"]
    assert len(steps) > 12
    assert max(b - a for a, b in pairwise(steps)) < 1.5 * median(b - a for a, b in pairwise(steps))
    assert 5 <= checkpoint.committed(tmp_path / "checkpoints")[-1] < 20
    outcomes, _ = train(job, 3, folder=tmp_path, resume=True)
    assert {outcome.step for outcome in outcomes.values()} == {20}


def test_a_sender_of_malformed_state_is_not_asked_again(
    make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The joiner's next transfer comes from the other member, although the bad sender is in the run again."""
    original = ReplicaTransfer._state
    senders = defaultdict[tuple[int, tuple[Peer, ...]], set[Peer]](set)

    def state(self: ReplicaTransfer, move: BucketMove) -> State:
        world = self._world
        if move.to != "p0002":
            return original(self, move)
        senders[world.members.epoch, world.peers].add(world.me)
        if world.me == "p0001" and len(senders) == 1:  # only once, so that a run that asks again still ends
            return {"model/nothing": torch.zeros(100)}
        return original(self, move)

    monkeypatch.setattr(ReplicaTransfer, "_state", state)
    outcomes, _ = train(make_job(*RUN, ALL_REDUCE), 3, Arrive("p0002", 0.1 * RUN_S), first=2)
    first, *later = sorted(senders)
    assert "p0001" in senders[first]
    assert any("p0001" in peers for _, peers in later), senders
    assert all(senders[epoch] == {"p0000"} for epoch in later)
    assert len({outcome.digest for outcome in outcomes.values()}) == 1
    assert {outcome.step for outcome in outcomes.values()} == {STEPS}


@pytest.mark.parametrize("at", some([0.5 * RUN_S + k * 0.003 for k in range(40)], 1))
def test_periodic_work_is_repeated_after_a_failure_interrupts_it(
    make_job: Callable[..., Job], tmp_path: Path, at: float
) -> None:
    """What a loss has broken off is made again. Only what was told at that moment is not heard: the next report has it,
    and the next step has the checkpoint."""
    due = ("run.checkpoint_every=2", "run.keep=99", "run.eval_every=2", "run.log_every=1")
    _, reports = train(make_job(*RUN, *due, ALL_REDUCE), 3, Crash("p0001", at), folder=tmp_path)
    saved = set(checkpoint.committed(tmp_path / "checkpoints"))
    assert all({step, step + 1} & saved for step in range(2, STEPS + 1, 2))
    own_reports = [report for peer, report in reports if peer == "p0002"]
    steps = {
        kind: {report.fields["step"] for report in own_reports if report.kind == kind} for kind in ("step", "eval")
    }
    assert len({*range(2, STEPS + 1, 2)} - steps["eval"]) <= 1 and STEPS in steps["eval"]
    assert len({*range(1, STEPS + 1)} - steps["step"]) <= 1 and STEPS in steps["step"]


@pytest.mark.parametrize("at", some([k * 0.01 for k in range(8)], 2))
def test_a_leaving_member_saves_and_ends_if_all_others_fail(
    make_job: Callable[..., Job], tmp_path: Path, at: float
) -> None:
    """It is asked to before it notices the loss, while a checkpoint may be under way."""
    faults = Crash("p0000", 0.5 * RUN_S), Part("p0001", 0.5 * RUN_S + at)
    outcomes, _ = train(make_job(*RUN, "run.checkpoint_every=2", MIXINGS["decoupled"]), 2, *faults, folder=tmp_path)
    assert outcomes["p0001"].stopped
    assert checkpoint.committed(tmp_path / "checkpoints")[-1] == outcomes["p0001"].step


@pytest.mark.parametrize("mixing", ["all-reduce", "decoupled"])
def test_a_member_that_leaves_keeps_a_checkpoint(make_job: Callable[..., Job], tmp_path: Path, mixing: str) -> None:
    """Also before the first one is due, and while others go on."""
    outcomes, _ = train(make_job(*RUN, MIXINGS[mixing]), 2, Part("p0000", 0.4 * RUN_S), folder=tmp_path)
    left = outcomes["p0000"]
    assert 0 < left.step < STEPS == outcomes["p0001"].step
    assert left.checkpoint == str(checkpoint.step_folder(tmp_path / "checkpoints", left.step))
    assert checkpoint.read_shard(checkpoint.find(tmp_path / "checkpoints", left.step), "p0000").tensors


def test_a_joiner_that_leaves_before_admission_ends_without_an_error(
    make_job: Callable[..., Job], tmp_path: Path
) -> None:
    faults = Arrive("p0002", 0.3 * RUN_S), Part("p0002", 0.3 * RUN_S + 0.001)
    outcomes, _ = train(make_job(*RUN, ALL_REDUCE), 3, *faults, first=2, folder=tmp_path)
    assert outcomes["p0002"].stopped and outcomes["p0000"].step == STEPS
