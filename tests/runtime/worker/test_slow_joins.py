"""A joiner whose state takes several wait deadlines to arrive is admitted, within everybody's planned memory."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from runtime.worker import test_elastic_run as replicas
from runtime.worker.allocations import Allocations, watched
from runtime.worker.networks import bigram
from shoal.core.state import packing
from shoal.core.world import Peer, Tag, World
from shoal.elastic.layout import is_pooled
from shoal.elastic.meeting import EpochMeeting
from shoal.elastic.replicas.layout import ReplicaLayout
from shoal.elastic.stages import layout
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.step import state_transfer
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Freeze, Partition, Strain
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.world import VirtualWorld
from systems.learning_at_home import test_elastic_experts as experts
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
FIRST, SECOND, JOINER = "p0000", "p0001", "p0002"
DEADLINE_S, SLOW_S, ARRIVAL_S = 2.0, 8.0, 0.25
RUN = (
    *("run.steps=10", "run.eval_every=0", "run.log_every=2", "run.sample=0", "run.eval_batches=1"),
    *("batch={size=6, micro=3}", "data.sequence=4", bigram(layers=3, width=32)),
)
JOBS = {
    "all-reduce": RUN,
    "adaptive": (*RUN, 'mixing={name="adaptive", bucket="16 KiB"}'),
    "diloco": (*RUN, 'mixing={name="diloco", period=8, bucket="16 KiB"}'),
    "decoupled": (*RUN, 'mixing={name="decoupled-diloco", period=4, bucket="16 KiB"}', "run.checkpoint_every=2"),
    "experts": (
        *RUN,
        'model={factory="shoal.models.mixture_gpt:MixtureGPT", args={layers=1, width=32, heads=2, hidden=32}}',
        "model.args.grid=[3, 4]",
        experts.RUN[1],
        "run.steps=16",
    ),
    "pool": (*RUN, 'plan={name="data-parallel"}', 'mixing={name="zero", bucket="16 KiB"}'),
}
_owner = ContextVar[Peer | None]("owner", default=None)


class AllAllocations(Allocations):
    """Also counts the tensors that a worker makes outside its computations."""

    def take(self, tensor: Any) -> None:
        with self.of(self._owner or _owner.get()):
            super().take(tensor)


@dataclass
class Result:
    outcomes: dict[Peer, Outcome] = field(default_factory=dict)
    reports: list[tuple[Peer, float, Report]] = field(default_factory=list)
    excluded: list[tuple[Peer, float]] = field(default_factory=list)
    planned_bytes: float = 0.0
    peak_bytes: dict[Peer, int] = field(default_factory=dict)
    """From the joiner's arrival until it had its state."""
    training_bytes: int = 0
    """The most that a member held before the joiner came."""

    def texts(self, peer: Peer) -> list[str]:
        return [report.fields["text"] for to, _, report in self.reports if (to, report.kind) == (peer, "waiting")]

    @property
    def admitted_at(self) -> float:
        return next(at for peer, at, report in self.reports if (peer, report.kind) == (JOINER, "start"))


def join(job: Job, root: Path, *faults: Fault, measure: bool = False) -> Result:
    """Two members train, and a third arrives."""
    cluster = flat(3, latency=1e-3, bandwidth=1e7, flops=5e7, memory_bandwidth=2e8)
    plan = planning.plan(job, replace(cluster, devices=cluster.devices[:2]))
    result = Result(planned_bytes=plan.costs.memory_bytes)
    allocations = AllAllocations()

    async def program(world: World) -> Outcome:
        def tell(report: Report) -> None:
            result.reports.append((world.me, world.now(), report))
            if report.kind == "waiting" and is_pooled(job) and len(result.texts(world.me)) == 1:
                allocations.peak[world.me] = 0  # planning has a budget of its own
            if (world.me, report.kind) == (JOINER, "start"):
                result.peak_bytes = dict(allocations.peak)

        if world.me == JOINER:
            result.training_bytes = max(allocations.peak.values(), default=0)
            allocations.peak.clear()
        _owner.set(world.me)
        folder = RunFolder(root / world.me).make()
        return await work(watched(world, allocations), job, plan, folder=folder, cluster=cluster, tell=tell)

    faults = (Arrive(JOINER, ARRIVAL_S), *faults)
    simulation = Simulation(cluster, faults=faults, open=True, threads=1, peer_deadline=0.4, wait_deadline=DEADLINE_S)
    with allocations if measure else nullcontext():
        result.outcomes = simulation.run(program, peers=(FIRST, SECOND))
    events = [event for trace in simulation.traces.values() for event in trace.events]
    result.excluded = [(event.fields["source"], event.at) for event in events if event.kind == "refused"]
    return result


def slow_link() -> Strain:
    return Strain(links=frozenset({(FIRST, JOINER), (SECOND, JOINER)}), at=ARRIVAL_S, seconds=SLOW_S, bandwidth=8e3)


@pytest.fixture(autouse=True)
def miniature_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    """The plan of a miniature model counts only tensors, so the fixed buffers are scaled down with it."""
    monkeypatch.setattr(state_transfer, "WINDOW_BYTES", 16 << 10)
    monkeypatch.setattr(state_transfer, "MAX_PIECE_BYTES", 8 << 10)
    monkeypatch.setattr(layout, "LARGE_MODEL", 0)
    monkeypatch.setattr(packing, "MEMORY_BYTES", 16 << 10)


def check_admitted(result: Result, job: Job) -> None:
    assert not result.excluded
    assert result.admitted_at > 3 * DEADLINE_S
    assert {outcome.step for outcome in result.outcomes.values()} == {job.run.steps}


@pytest.mark.parametrize("name", ["all-reduce", "adaptive", "diloco", "pool", "experts"])
def test_a_joiner_behind_a_slow_link_is_admitted_within_planned_memory(
    make_job: MakeJob, tmp_path: Path, name: str
) -> None:
    """Plans of miniature models are accurate to a tenth. They omit the backups of experts, and the room to average
    the shards of one bucket, which here is an eighth of the model; a second copy of the state would add 70 %."""
    job = make_job(*JOBS[name], "batch.micro=1")
    result = join(job, tmp_path, slow_link(), measure=True)
    check_admitted(result, job)
    limits = {"pool": 1.3 * result.planned_bytes, "experts": 1.1 * result.training_bytes}
    assert max(result.peak_bytes.values()) < limits.get(name, 1.1 * result.planned_bytes)
    assert result.texts(FIRST)[0].startswith(f"waiting for {JOINER}, which is receiving")
    assert any(text.startswith("receiving") for text in result.texts(JOINER))


@pytest.mark.parametrize("work", ["run.eval_every=1", "run.checkpoint_every=1", 'run.checkpoint_interval="0.05 s"'])
def test_work_between_local_steps_waits_for_a_slow_joiner(make_job: MakeJob, tmp_path: Path, work: str) -> None:
    job = make_job(*JOBS["diloco"], work)
    check_admitted(join(job, tmp_path, slow_link()), job)


def test_members_that_never_wait_train_on_for_one_round(make_job: MakeJob, tmp_path: Path) -> None:
    job = make_job(*JOBS["decoupled"], "run.steps=20")
    result = join(job, tmp_path, slow_link())
    check_admitted(result, job)
    reports = [report for peer, at, report in result.reports if peer == FIRST and at < result.admitted_at]
    since = next(report.fields["step"] for report in reports if report.kind == "members")
    assert next(report.fields["step"] for report in reports if report.kind == "waiting") == since + 4


@pytest.mark.parametrize("name", ["adaptive", "pool"])
def test_members_train_while_a_joiner_loads_its_model(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    policy = layout.StageLayout if name == "pool" else ReplicaLayout
    prepare = policy.prepare
    loading_s = 1.0

    async def prepare_slowly(membership: Any, **options: Any) -> None:
        if membership._world.me == JOINER:
            await membership._world.sleep(loading_s)
        await prepare(membership, **options)

    monkeypatch.setattr(policy, "prepare", prepare_slowly)
    result = join(make_job(*JOBS[name], "run.steps=40", "run.log_every=1"), tmp_path)
    ends = [at for peer, at, report in result.reports if (peer, report.kind) == (FIRST, "step")]
    assert any(loading_s / 2 < at - ARRIVAL_S < loading_s for at in ends)
    assert result.outcomes[JOINER].step == 40


def test_a_stage_moves_to_a_joiner_behind_a_slow_link(make_job: MakeJob, tmp_path: Path) -> None:
    job = make_job(*RUN, "run.checkpoint_every=1", 'plan={name="even"}')
    result = join(job, tmp_path, slow_link(), Crash(SECOND, at=ARRIVAL_S))
    check_admitted(result, job)
    assert result.texts(FIRST)[-1].startswith(f"waiting for {JOINER}, which is receiving")


def test_a_sender_with_a_full_disk_waits_instead_of_copying_its_state(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*arguments: Any) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "pwrite", full)
    job = make_job(*JOBS["diloco"])
    result = join(job, tmp_path, slow_link())
    check_admitted(result, job)
    assert next(at for _, at, report in result.reports if report.kind == "members") > 3 * DEADLINE_S


@pytest.mark.each_value_once
@pytest.mark.parametrize("name", ["all-reduce", "diloco", "pool", "experts"])
@pytest.mark.parametrize("stalled", ["sender", "receiver"])
def test_a_stalled_transfer_is_blamed_on_the_member_that_stalls(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, stalled: str
) -> None:
    """That member stays alive, and stops for good at its second piece. The next attempt succeeds."""
    method = "send" if stalled == "sender" else "recv"
    original = getattr(VirtualWorld, method)
    peers: list[Peer] = []

    async def stalling(world: VirtualWorld, *arguments: Any, **keywords: Any) -> Any:
        tag = next(argument for argument in arguments if isinstance(argument, Tag))
        if tag.kind in ("state", "state-give", "expert-moves"):
            peers.append(world.me)
            if len(peers) == 2:
                await world.sleep(1000.0)
        return await original(world, *arguments, **keywords)

    monkeypatch.setattr(VirtualWorld, method, stalling)
    job = make_job(*JOBS[name])
    result = join(job, tmp_path)
    assert {peer for peer, _ in result.excluded} == {peers[1]}
    assert all(DEADLINE_S < at < 3 * DEADLINE_S for _, at in result.excluded)
    assert {outcome.step for outcome in result.outcomes.values()} == {job.run.steps}


@pytest.mark.parametrize("name", ["all-reduce", "pool"])
def test_a_joiner_that_loses_its_contacts_during_the_transfer_waits_for_them(
    make_job: MakeJob, tmp_path: Path, name: str
) -> None:
    job = make_job(*JOBS[name], "run.steps=40")
    result = join(job, tmp_path, replace(slow_link(), seconds=2.0), Partition(((JOINER,),), 1.5, 1.0))
    (start,) = [report.fields for peer, _, report in result.reports if (peer, report.kind) == (JOINER, "start")]
    assert start["first_step"] > 0
    assert FIRST in start["peers"]
    assert len({outcome.digest for outcome in result.outcomes.values()}) == 1


def test_a_joiner_that_loses_its_contacts_before_its_first_plan_makes_none_of_its_own(
    make_job: MakeJob, tmp_path: Path
) -> None:
    job = make_job(*RUN, "run.steps=60", 'plan={name="even"}')
    result = join(job, tmp_path, replace(slow_link(), seconds=1.0), Partition(((JOINER,),), 0.7, 0.7))
    plans = [report.fields for peer, _, report in result.reports if (peer, report.kind) == (JOINER, "plan")]
    assert plans
    assert all(FIRST in plan["layers"] for plan in plans)


def test_a_receiver_keeps_its_whole_state_if_its_sender_fails_halfway(make_job: MakeJob) -> None:
    """It has slept, and goes on from where it was; so it ends like one process."""
    job = make_job(*replicas.RUN, *replicas.WITH_GPT, replicas.ALL_REDUCE, "run.steps=40")
    faults = (
        Freeze(SECOND, 0.3, 1.0),
        Partition(((SECOND,),), 0.3, 1.0),
        Strain(links=frozenset({(FIRST, SECOND)}), at=1.0, seconds=100.0, bandwidth=2e4),
        Crash(FIRST, at=4.0),
    )
    outcomes, reports = replicas.train(job, 2, *faults)
    assert any(report.fields["text"].startswith("receiving") for _, report in reports if report.kind == "waiting")
    assert outcomes[SECOND].eval_loss == pytest.approx(replicas.train(job, 1)[0][FIRST].eval_loss, rel=1e-5)


class Stopped(Exception):
    pass


def run_pool_until_one_stops(
    job: Job, root: Path, monkeypatch: pytest.MonkeyPatch, stopping: Peer
) -> dict[Peer, Outcome | None]:
    """The worker `stopping` ends without an error while the founder and a joiner make their first plan."""
    cluster = flat(2, latency=1e-3, bandwidth=1e7, flops=5e7, memory_bandwidth=2e8)
    plan = planning.plan(job, replace(cluster, devices=cluster.devices[:1]))
    decide = EpochMeeting.decision

    async def decide_or_stop(meeting: EpochMeeting, *arguments: Any) -> Any:
        if _owner.get() == stopping:
            raise Stopped
        return await decide(meeting, *arguments)

    async def program(world: World) -> Outcome | None:
        _owner.set(world.me)
        if world.me == FIRST:
            await world.sleep(1.0)  # the joiner is then admitted to the first epoch
        with suppress(Stopped):
            return await work(world, job, plan, folder=RunFolder(root / world.me).make(), cluster=cluster)
        return None

    monkeypatch.setattr(EpochMeeting, "decision", decide_or_stop)
    simulation = Simulation(cluster, faults=(Arrive(SECOND, 0.0),), open=True, threads=1)
    return simulation.run(program, peers=(FIRST,))


def test_a_pool_joiner_whose_host_stops_is_told_to_join_again(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UserError, match=r"have stopped or finished.*join again"):
        run_pool_until_one_stops(make_job(*JOBS["pool"]), tmp_path, monkeypatch, FIRST)


def test_a_pool_founder_trains_on_when_a_member_stops_before_the_first_plan(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = make_job(*JOBS["pool"])
    outcome = run_pool_until_one_stops(job, tmp_path, monkeypatch, SECOND)[FIRST]
    assert outcome is not None
    assert outcome.step == job.run.steps
