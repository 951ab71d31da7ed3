"""Members that hold stages fail, sleep, leave and come at any moment, and the model is that of an undisturbed run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, cast

import pytest

from runtime.worker.networks import PERCEPTRON
from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.state import checkpoint
from shoal.core.world import Payload, Peer, Tag, World
from shoal.elastic import controller
from shoal.elastic.stages import placement, replication
from shoal.elastic.stages.layout import StageLayout
from shoal.errors import ShoalError, UserError
from shoal.job import Job
from shoal.runtime.step import state_transfer
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.world import VirtualWorld
from worlds.clusters import flat

pytestmark = pytest.mark.system

STEPS = 6
RUN = (
    PERCEPTRON[0].replace("Perceptron", "Deep"),
    PERCEPTRON[1],
    *(f"run.steps={STEPS}", "run.eval_every=0", "run.log_every=3", "run.sample=0", "run.eval_batches=1"),
    *("run.checkpoint_every=2", "batch={size=4, micro=2}", 'run.precision="float64"', 'memory.name="resident"'),
    *('mixing={name="all-reduce"}', 'plan={name="even", execution="graph"}'),
)
CLUSTER = flat(5, latency=1e-3, bandwidth=2e6, flops=1e6, memory_bandwidth=2e8)
A, B, C, D, E = CLUSTER.peers


@dataclass
class Ran:
    outcomes: dict[Peer, Outcome] = field(default_factory=dict)
    told: list[tuple[Peer, Report]] = field(default_factory=list)
    seconds: float = 0.0

    def fields(self, peer: Peer, kind: str) -> list[dict[str, Any]]:
        return [report.fields for to, report in self.told if (to, report.kind) == (peer, kind)]


@pytest.fixture(scope="module", autouse=True)
def plans_once() -> Iterator[None]:
    """Planning takes longer than training; and nobody waits for a day."""
    known = dict[str, Plan | UserError]()
    planned = placement.planned

    def cached(job: Job, cluster: Cluster) -> Plan:
        key = repr((job.plan, job.mixing, cluster.devices))
        if key not in known:
            try:
                known[key] = planned(job, cluster)
            except UserError as error:
                known[key] = error
        if isinstance(result := known[key], UserError):
            raise result
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(placement, "planned", cached)
        patch.setattr(controller, "MEMBERS_WAIT_S", 20.0)
        yield


def train(
    job: Job,
    root: Path,
    *faults: Fault,
    first: tuple[Peer, ...] = (A, B, C),
    cluster: Cluster = CLUSTER,
    leaves: dict[Peer, float] | None = None,
    seed: int = 0,
    actual: Cluster | None = None,
) -> Ran:
    """Each member has a folder of its own. Whoever comes after the others have finished fails, and is left out.

    The members take their devices to be those of `cluster`, but they compute as fast as those of `actual`.
    """
    ran = Ran()
    plan = placement.planned(job, replace(CLUSTER, devices=CLUSTER.devices[:3]))

    async def program(world: World) -> None:
        try:
            ran.outcomes[world.me] = await work(
                world,
                job,
                plan,
                folder=RunFolder(root / world.me).make(),
                cluster=cluster,
                tell=lambda report: ran.told.append((world.me, report)),
                should_stop=lambda: world.now() >= (leaves or {}).get(world.me, 1e9),
            )
        except ShoalError:
            if all(outcome.stopped for outcome in ran.outcomes.values()):
                raise

    settings = {"seed": job.run.seed, "threads": 1, "peer_deadline": 0.05, "wait_deadline": 20.0, "start_deadline": 5.0}
    simulation = Simulation(actual or cluster, faults=faults, open=True, network_seed=seed, **cast(Any, settings))
    simulation.run(program, peers=first)
    ran.seconds = simulation.now
    return ran


@pytest.fixture(scope="module")
def job(make_job: Callable[..., Job]) -> Job:
    return make_job(*RUN)


@pytest.fixture(scope="module")
def undisturbed(job: Job, tmp_path_factory: pytest.TempPathFactory) -> Ran:
    return train(job, tmp_path_factory.mktemp("undisturbed"))


@pytest.fixture(scope="module")
def loss(make_job: Callable[..., Job]) -> float:
    """Of one worker with the whole model, in a run with fixed membership."""
    job = make_job(*RUN, 'plan={name="data-parallel"}')
    alone = replace(CLUSTER, devices=CLUSTER.devices[:1])
    plan = placement.planned(job, alone)
    return cast(float, Simulation(alone, seed=job.run.seed).run(lambda world: work(world, job, plan))[A].eval_loss)


def check(ran: Ran, loss: float) -> None:
    """In float64 to 1e-9, which no lost or repeated sample passes."""
    losses = [outcome.eval_loss for outcome in ran.outcomes.values() if not outcome.stopped and outcome.eval_loss]
    assert losses and losses == pytest.approx([loss] * len(losses), abs=1e-9)


@pytest.mark.parametrize(("peer", "steps"), [(A, (2, 4)), (B, (2, 4)), (C, (2, 4))])
def test_one_copy_of_each_shard_survives_the_only_holder_of_a_stage(
    job: Job, undisturbed: Ran, loss: float, tmp_path: Path, peer: Peer, steps: tuple[int, ...]
) -> None:
    ran = train(job, tmp_path, Crash(peer, step=5))
    check(ran, loss)
    for survivor in ran.outcomes:
        first, second = ran.fields(survivor, "plan")
        assert (len(first["layers"]), len(second["layers"])) == (3, 2) and second["step"] in steps
        stored = checkpoint.latest(tmp_path / survivor / "checkpoints", peers=sorted(ran.outcomes))
        assert stored is not None and stored.step == STEPS


def test_a_member_that_leaves_hands_over_its_stage(job: Job, undisturbed: Ran, loss: float, tmp_path: Path) -> None:
    ran = train(job, tmp_path, leaves={B: undisturbed.seconds / 2})
    check(ran, loss)
    assert ran.outcomes[B].stopped and [plan["rolled_back"] for plan in ran.fields(A, "plan")] == [0, 0]


def test_after_all_have_crashed_they_resume_in_any_order(job: Job, loss: float, tmp_path: Path) -> None:
    train(job, tmp_path, *(Crash(peer, step=5) for peer in (A, B, C)))
    ran = train(job, tmp_path, Arrive(B, 1.0), Arrive(A, 2.0), first=(C,))
    check(ran, loss)
    assert "no member has all of the checkpoint of step" in ran.fields(C, "waiting")[0]["text"]
    assert ran.fields(C, "plan")[0]["step"] in (2, 4)


def test_a_slow_member_is_a_spare_until_it_is_needed(job: Job, loss: float, tmp_path: Path) -> None:
    cluster = replace(CLUSTER, devices=tuple(replace(d, flops=1e5) if d.name == D else d for d in CLUSTER.devices))
    ran = train(job, tmp_path, first=(A, B, C, D), cluster=cluster)
    check(ran, loss)
    assert [plan["spares"] for plan in ran.fields(D, "plan")] == [[D]]
    assert ran.outcomes[D].eval_loss == ran.outcomes[A].eval_loss
    assert checkpoint.latest(tmp_path / D / "checkpoints", peers=(A, B, C)) is not None


def test_asa_changes_its_strategy_when_a_member_is_slower_than_planned(
    make_job: Callable[..., Job], tmp_path: Path
) -> None:
    job = make_job(*RUN, 'plan={name="asa", execution="graph"}', "run.steps=30", "run.checkpoint_every=0")
    actual = replace(CLUSTER, devices=tuple(replace(d, flops=1e4) if d.name == B else d for d in CLUSTER.devices))
    steady = train(job, tmp_path / "steady", first=(A, B))
    assert [plan["spares"] for plan in steady.fields(A, "plan")] == [[]]
    ran = train(job, tmp_path / "slowed", first=(A, B), actual=actual)
    before, after = ran.fields(A, "plan")
    assert (before["spares"], after["spares"], after["rolled_back"]) == ([], [B], 0)
    assert 0 < after["step"] < 20
    assert ran.outcomes[A].eval_loss == pytest.approx(steady.outcomes[A].eval_loss, abs=1e-9)


def test_a_pool_that_is_too_small_waits_and_reports_why(
    make_job: Callable[..., Job], loss: float, tmp_path: Path
) -> None:
    job = make_job(*RUN, 'plan={name="op-fence", execution="graph"}')
    whole = placement.planned(job, replace(CLUSTER, devices=CLUSTER.devices[:1]))
    assert whole.prediction is not None
    memory = {A: 0.5 * whole.prediction.loads[A].memory_bytes, B: whole.prediction.loads[A].memory_bytes}
    small = replace(CLUSTER, devices=tuple(replace(CLUSTER.device(p), memory_bytes=memory[p]) for p in memory))
    ran = train(job, tmp_path, Arrive(B, 2.0), first=(A,), cluster=small)
    check(ran, loss)
    assert ran.fields(A, "waiting")[0]["text"].startswith("waiting for members: needs ")
    with pytest.raises(UserError, match=r"for more members: needs .*, 1 member has"):
        train(job, tmp_path / "alone", first=(A,), cluster=small)


@pytest.mark.parametrize("mixing", ["far-all-reduce", "zero"])
def test_mixings_that_cannot_be_reformed_roll_back(
    make_job: Callable[..., Job], loss: float, tmp_path: Path, mixing: str
) -> None:
    job = make_job(*RUN, 'plan={name="data-parallel"}', f'mixing={{name="{mixing}"}}')
    ran = train(job, tmp_path, Crash(B, step=5))
    assert [plan["step"] for plan in ran.fields(A, "plan")] in ([0, 2], [0, 4])
    assert ran.outcomes[A].eval_loss == pytest.approx(loss, abs=1e-9 if mixing == "zero" else 0.05)


@pytest.mark.parametrize("mixing", ["one-bit-adam", "zero-one-adam"])
def test_a_frozen_variance_survives_a_new_plan(make_job: Callable[..., Job], tmp_path: Path, mixing: str) -> None:
    own = (f'mixing={{name="{mixing}", freeze=2, codec="none"}}', 'optimizer={name="adamw", lr=1e-3}')
    job = make_job(*RUN, 'plan={name="data-parallel"}', *own)
    alone = train(job, tmp_path / "alone", first=(A,))
    ran = train(job, tmp_path, Crash(B, step=5))
    assert ran.fields(A, "plan")[-1]["step"] >= 2
    assert ran.outcomes[A].eval_loss == pytest.approx(alone.outcomes[A].eval_loss, abs=1e-9)


def test_a_slower_replica_gets_fewer_samples(make_job: Callable[..., Job], loss: float, tmp_path: Path) -> None:
    job = make_job(*RUN, 'plan={name="data-parallel"}', 'mixing={name="zero"}')
    fast = replace(CLUSTER.device(A), flops=3e6)
    cluster = replace(CLUSTER, devices=(fast, CLUSTER.device(B)))
    assert [route.share for route in placement.planned(job, cluster).routes] == [3, 1]
    ran = train(job, tmp_path, first=(A, B), cluster=cluster)
    check(ran, loss)
    assert ran.fields(A, "plan")[0]["spares"] == []


@pytest.mark.parametrize("step", [1, 5])
def test_a_member_may_free_its_stage_in_order_to_plan(
    job: Job, loss: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    """As one does whose memory is full. Its live state survives that, whether or not the run rolls back."""
    monkeypatch.setattr(StageLayout, "_free_memory_for_planner", lambda stages: stages._local.unload())
    ran = train(job, tmp_path, Arrive(D, 0.05), Crash(B, step=step))
    check(ran, loss)
    assert len(ran.fields(A, "plan")) > 1


def test_checkpoints_by_the_clock_are_replicated(make_job: Callable[..., Job], loss: float, tmp_path: Path) -> None:
    job = make_job(*RUN, "run.checkpoint_every=0", 'run.checkpoint_interval="0.01 s"')
    ran = train(job, tmp_path, Crash(B, step=5))
    check(ran, loss)
    assert 0 < ran.fields(A, "plan")[1]["step"] < STEPS


def test_copies_leave_room_on_the_link_unless_training_has_stopped_for_them(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    send_times: dict[tuple[Peer, Any], list[float]] = {}
    send = VirtualWorld.send

    async def timed(world: VirtualWorld, to: Peer, tag: Tag, body: Payload, **options: Any) -> None:
        if tag.kind == replication.SHARD and body.nbytes == 1000:
            send_times.setdefault((world.me, tag.part[1]), []).append(world.now())
        await send(world, to, tag, body, **options)

    monkeypatch.setattr(state_transfer, "MIN_PIECE_BYTES", 1000)
    monkeypatch.setattr(state_transfer, "MAX_PIECE_BYTES", 1000)
    monkeypatch.setattr(VirtualWorld, "send", timed)
    train(make_job(*RUN), tmp_path, first=(A, B))
    full_speed_s = 1000 / 2e6
    during_training, at_the_end = (median(b - a for a, b in pairwise(send_times[A, step])) for step in (2, STEPS))
    assert during_training >= 0.99 * full_speed_s / replication.LINK_SHARE
    assert at_the_end < 0.8 * during_training


def test_frequent_changes_do_not_postpone_timed_checkpoints(make_job: Callable[..., Job], tmp_path: Path) -> None:
    """No membership epoch lasts as long as the interval."""
    job = make_job(*RUN, "run.steps=60", "run.checkpoint_every=0", 'run.checkpoint_interval="0.6 s"')
    ran = train(job, tmp_path, Arrive(D, 0.2), Arrive(E, 0.6))
    changes = [plan["step"] for plan in ran.fields(A, "plan")]
    assert len(changes) == 3 and ran.fields(A, "checkpoint")[0]["step"] < 60
