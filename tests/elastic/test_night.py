"""The host is away when its run finishes, or ends the run for all."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from runtime.worker.hosted import Members, Session
from runtime.worker.test_own_trouble import A, B, C, members_of
from runtime.worker.test_pooled_faults import plans_once
from runtime.worker.test_waking import suspension
from shoal.analysis.report import Progress
from shoal.core.world import Peer
from shoal.elastic.closing import MAY_HAVE_FINISHED
from shoal.job import Job
from shoal.runtime.loop import dropping, log_exchange, run
from shoal.runtime.loop.lifecycle import Duties
from shoal.runtime.step.setup import Executor, Parts
from shoal.runtime.worker import Report
from shoal.simulation.virtual.faults import Arrive, Crash
from worlds.clusters import flat

pytestmark = pytest.mark.system

__all__ = ["plans_once"]

MakeJob = Callable[..., Job]
D = "p0003"
STEPS = 12
LAYOUTS = ["all-reduce", "pooled"]
MIDWAY_S = 0.15
MORNING_S = 20.0
KEEP_S = 60.0


def three(kind: str, make_job: MakeJob, root: Path, *settings: str) -> Members:
    """Their run takes between half a second and a second."""
    common = (f"run.steps={STEPS}", "run.log_every=1", "run.checkpoint_every=100", "run.peer_deadline='1 s'")
    members = members_of(kind, make_job, root, *common, *settings)
    if kind != "pooled":
        return members
    devices = tuple(replace(device, flops=device.flops / 5) for device in members.cluster.devices)
    return replace(members, cluster=replace(members.cluster, devices=devices))


def notes(session: Session, peer: Peer) -> list[str]:
    return [fields["text"] for fields in session.fields(peer, "note")]


def keepers(session: Session) -> set[Peer]:
    return {peer for peer, report in session.reports if report.kind == "serving" and report.fields.get("host") == A}


def exporting_at_rest(members: Members, models: dict[Peer, dict[str, torch.Tensor]]) -> Members:
    """Each friend's user exports the model as soon as the screen says that it is kept."""

    def export(peer: Peer, report: Report) -> None:
        if report.kind == "serving":
            models.setdefault(peer, members.exported(peer))

    return replace(members, on_report=export)


@pytest.mark.parametrize(
    ("kind", "redial_s"),
    [("diloco", 3.0), ("pooled", 4.0), *(pytest.param(kind, 0.0, marks=pytest.mark.slow) for kind in LAYOUTS)],
)
def test_a_host_that_sleeps_through_the_end_gets_the_friends_model(
    make_job: MakeJob, tmp_path: Path, kind: str, redial_s: float
) -> None:
    """With `redial_s`, it has done the last step alone before it is connected again."""
    at_night: dict[Peer, dict[str, torch.Tensor]] = {}
    members = exporting_at_rest(three(kind, make_job, tmp_path), at_night)
    session = members.run((A, B, C), *suspension(A, MIDWAY_S, MORNING_S, redial_s), keep_s=KEEP_S)
    assert not session.errors
    assert keepers(session) == {B, C}
    assert [(one.step, one.stopped, one.missing) for one in session.outcomes.values()] == [(STEPS, False, ())] * 3
    assert max(session.ended_at.values()) < MORNING_S + redial_s + 3.0
    members.check_exports((A, B, C), at_night[B])
    assert session.outcomes[A].eval_loss == session.outcomes[B].eval_loss
    assert len(session.fields(B, "done")) == 1
    work = session.outcomes[A].work
    assert work == session.outcomes[B].work
    assert 0 < work[A] < 0.25 * sum(work.values())
    if redial_s:
        assert session.fields(A, "step")[-1]["step"] == STEPS
        assert MAY_HAVE_FINISHED in notes(session, A)


@pytest.mark.parametrize("kind", LAYOUTS)
def test_a_host_that_has_left_is_owed_the_result_by_idle_members_without_a_model(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """A latecomer, and a host that fails during the hand-over, do not end the wait."""
    assemble = Executor.assemble
    tensors: list[tuple[Peer, weakref.ref[torch.Tensor]]] = []
    alive: list[int] = []

    def assemble_and_watch(executor: Executor, **options: object) -> Parts:
        parts = assemble(executor, **options)
        tensors.extend((executor.world.me, weakref.ref(each)) for each in parts.loaded.model.parameters())
        return parts

    def count(peer: Peer, report: Report) -> None:
        if report.kind == "serving":
            alive.append(sum(owner == peer and tensor() is not None for owner, tensor in tensors))

    monkeypatch.setattr(Executor, "assemble", assemble_and_watch)
    members = replace(three(kind, make_job, tmp_path), on_report=count)
    returns = Arrive(D, 10.0), Arrive(A, 15.0), Crash(A, at=15.2), Arrive(A, MORNING_S)
    session = members.run((A, B), Crash(A, at=MIDWAY_S), *returns, keep_s=KEEP_S)
    assert tensors
    assert len(alive) >= 3
    assert not any(alive)
    assert MORNING_S < session.ended_at[B] < MORNING_S + 3.0
    assert not session.outcomes[A].stopped
    members.check_exports((A, B, D))


def test_the_result_is_kept_until_the_deadline_or_ctrl_c(make_job: MakeJob, tmp_path: Path) -> None:
    members = three("all-reduce", make_job, tmp_path)
    session = members.run((A, B, C), leaves={A: MIDWAY_S, C: 5.0}, keep_s=10.0)
    assert session.outcomes[A].goes_on
    assert 5.0 <= session.ended_at[C] < 5.5
    assert 10.0 < session.ended_at[B] < 12.0
    assert notes(session, B)[-1] == f"{A} has not returned"
    assert [(session.outcomes[peer].stopped, session.outcomes[peer].missing) for peer in (B, C)] == [(False, (A,))] * 2


def test_nobody_waits_for_a_friend(make_job: MakeJob, tmp_path: Path) -> None:
    session = three("all-reduce", make_job, tmp_path).run((A, B, C), leaves={C: MIDWAY_S}, keep_s=KEEP_S)
    assert not keepers(session)
    assert max(session.ended_at.values()) < 3.0


def test_nobody_waits_for_a_host_that_was_only_slow_to_save(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_exchange, "DEADLINE_S", 0.0)
    session = three("all-reduce", make_job, tmp_path, "run.steps=2").run((A, B), keep_s=KEEP_S)
    assert session.ended_at[B] < 3.0
    assert session.outcomes[B].missing == ()


@pytest.mark.each_value_once
@pytest.mark.parametrize("kind", LAYOUTS)
@pytest.mark.parametrize("is_present", [True, False])
def test_the_host_ends_the_run_for_all_and_it_resumes(
    make_job: MakeJob, tmp_path: Path, kind: str, is_present: bool
) -> None:
    """A friend's wish to end it does not count."""
    members = three(kind, make_job, tmp_path, "run.steps=20")
    faults = () if is_present else (Crash(A, at=0.1), Arrive(A, 0.3))
    session = members.run((A, B, C), *faults, ends={A: 0.2, B: 0.0}, keep_s=KEEP_S)
    assert [(one.stopped, one.ended_by) for one in session.outcomes.values()] == [(True, A)] * 3
    assert all(notes(session, peer)[-1] == f"{A} has ended the run for all members" for peer in (A, B, C))
    step = session.outcomes[B].step
    assert 0 < step < 20
    resumed = members.run((A, B, C))
    assert resumed.fields(B, "start")[0]["first_step"] == step
    members.check_exports((A, B, C))


def test_a_host_that_ends_a_finished_run_gets_its_result(make_job: MakeJob, tmp_path: Path) -> None:
    members = three("all-reduce", make_job, tmp_path)
    session = members.run((A, B), Crash(A, at=MIDWAY_S), Arrive(A, 5.0), ends={A: 4.0}, keep_s=KEEP_S)
    assert [(one.stopped, one.ended_by) for one in session.outcomes.values()] == [(False, "")] * 2
    members.check_exports((A, B))


def test_a_pool_serves_a_member_that_it_has_admitted_during_the_last_step(make_job: MakeJob, tmp_path: Path) -> None:
    """The run has one step, which takes seconds."""
    members = three("pooled", make_job, tmp_path, "run.steps=1")
    devices = tuple(replace(device, flops=device.flops / 100) for device in members.cluster.devices)
    members = replace(members, cluster=replace(members.cluster, devices=devices))
    session = members.run((A, B), Arrive(C, 1.0))
    assert not session.errors
    assert not session.fields(C, "plan")
    members.check_exports((A, B, C))


@pytest.mark.parametrize("waiting", ["host", "friend"])
def test_a_member_on_standby_shows_the_workers_estimate_and_fetches_the_result(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, waiting: str
) -> None:
    """No hand-over is planned for it, but the worker keeps or serves the result."""
    monkeypatch.setattr(run, "Duties", lambda **duties: Duties(**duties | {"hands_over": False}))
    members = members_of("all-reduce", make_job, tmp_path, 'mixing={name="adaptive", codec="none"}', "run.log_every=1")
    cluster = flat(2, latency=0.02, bandwidth=2e3, flops=7e6, memory_bandwidth=2e8)
    idle, worker = (A, B) if waiting == "host" else (B, A)
    devices = tuple(replace(each, flops=each.flops / 20) if each.name == idle else each for each in cluster.devices)
    members = replace(members, cluster=replace(cluster, devices=devices))
    options = {"keep_s": 600.0} if waiting == "host" else {"serving": {A}, "leaves": {A: 100.0}}
    session = members.run((A, B), **options)
    assert session.fields(idle, "waiting")[0]["text"] == "on standby"
    assert not session.outcomes[idle].stopped
    members.check_exports((A, B))

    progress = Progress(clock=lambda: 1.0)  # all notices arrive at once
    for report in (report for peer, report in session.reports if peer == idle):
        if progress.step < 3:
            progress(report)
    seconds = {fields["step"]: fields["seconds"] for fields in session.fields(worker, "step")}
    assert progress.time_left == pytest.approx(seconds[6] - seconds[3], rel=0.1)


def test_a_weak_host_gives_up_a_long_step_for_a_friend(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its step takes longer than the friend would wait."""
    monkeypatch.setattr(dropping, "YIELD_AFTER_S", 6.0)
    members = three("all-reduce", make_job, tmp_path, "batch.micro=1", "run.steps=1")
    weak, *others = members.cluster.devices
    cluster = replace(members.cluster, devices=(replace(weak, flops=weak.flops / 1000), *others))
    session = replace(members, cluster=cluster, drops_steps=True).run((A,), Arrive(B, 5.0))
    assert session.fields(B, "start")[0]["first_step"] == 0
    assert not session.outcomes[B].stopped
