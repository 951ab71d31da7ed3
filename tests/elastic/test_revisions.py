"""The members of an elastic run adopt the newest revision of its end, rate and clipping, whoever has been away."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from elastic import crowds
from elastic.test_night import KEEP_S, LAYOUTS, MIDWAY_S, MORNING_S, STEPS, MakeJob, notes, three
from runtime.worker.test_own_trouble import A, B, C
from runtime.worker.test_pooled_faults import plans_once
from shoal.core.world import Peer, World
from shoal.elastic.participant import Participant
from shoal.elastic.replicas.lineage import Lineage
from shoal.elastic.reports import MemberProgress
from shoal.elastic.revising import agreed_revision
from shoal.runtime.loop.settings import Order, Revision, RunPace, Timed, stored
from shoal.runtime.step.trainer import Trainer
from shoal.runtime.worker import Outcome, RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Crash, Freeze
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.wire import Wire
from shoal.worlds.settings import WorldSettings

pytestmark = pytest.mark.system

__all__ = ["plans_once"]

Used = dict[int, set[tuple[float, float | None]]]


@pytest.fixture
def used(monkeypatch: pytest.MonkeyPatch) -> Used:
    """Step → the rates and the clipping with which members have taken it."""
    settings: Used = {}
    step = Trainer.step

    def recorded(trainer: Trainer, t: int):
        settings.setdefault(t, set()).add((trainer._rate(t), trainer.pipeline.job.optimizer.clip))
        return step(trainer, t)

    monkeypatch.setattr(Trainer, "step", recorded)
    return settings


@pytest.mark.parametrize("kind", [*LAYOUTS, "diloco"])
def test_all_members_take_an_order_and_so_does_one_that_has_slept(
    make_job: MakeJob, tmp_path: Path, used: Used, kind: str
) -> None:
    members = three(kind, make_job, tmp_path, "run.steps=100000", "schedule={name='linear', warmup=0, floor=0.1}")
    order = Order(number=1, steps=36, optimizer={"lr": 1e-3, "clip": 0.25})
    session = members.run((A, B, C), Freeze(B, MIDWAY_S, 0.9), orders={0.5: order})
    assert not session.errors
    assert {peer: each.step for peer, each in session.outcomes.items() if not each.stopped} == {A: 36, B: 36, C: 36}
    assert all(any("ends after 36 steps" in note for note in notes(session, peer)) for peer in (A, B, C))
    assert used[35] == {(0.1 * 1e-3, 0.25)}
    assert session.fields(A, "step")[-1]["steps"] == 36
    assert stored(Revision, RunFolder(tmp_path / B).revision).steps == 36
    members.with_job(members.job.with_values({"run.steps": 36})).check_exports((A, B, C))


@pytest.mark.parametrize("kind", LAYOUTS)
def test_an_end_before_the_present_step_ends_the_run_there(make_job: MakeJob, tmp_path: Path, kind: str) -> None:
    members = three(kind, make_job, tmp_path, "run.steps=100000")
    session = members.run((A, B, C), orders={0.5: Order(number=1, steps=1)})
    ((step, stopped),) = {(each.step, each.stopped) for each in session.outcomes.values()}
    assert not session.errors and not stopped and 1 < step < 36
    members.with_job(members.job.with_values({"run.steps": step})).check_exports((A, B, C))


@pytest.mark.parametrize("kind", LAYOUTS)
def test_friends_that_keep_the_result_train_on_with_a_host_that_returns_with_a_later_end(
    make_job: MakeJob, tmp_path: Path, kind: str
) -> None:
    members = three(kind, make_job, tmp_path, "schedule={name='linear', warmup=0}")
    orders = {MORNING_S: Order(number=1, steps=2 * STEPS)}
    session = members.run((A, B, C), Arrive(A, MORNING_S), leaves={A: MIDWAY_S}, keep_s=KEEP_S, orders=orders)
    assert not session.errors
    assert {(each.step, each.stopped) for each in session.outcomes.values()} == {(2 * STEPS, False)}
    assert [fields["step"] for fields in session.fields(B, "done")] == [STEPS, 2 * STEPS]
    assert any("the later end raises the learning rate" in note for note in notes(session, B))
    members.with_job(members.job.with_values({"run.steps": 2 * STEPS})).check_exports((A, B, C))


def test_a_returner_with_another_job_saves_and_exits_alone_although_its_name_comes_first(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = three("all-reduce", make_job, tmp_path, "run.steps=36")
    digests = Participant.digests

    def differing(participant: Participant) -> dict[str, str]:
        world = participant.parts.trainer.world
        return digests(participant) | {"data": "other" if world.me == A and world.now() > 0.5 else "same"}

    monkeypatch.setattr(Participant, "digests", differing)
    monkeypatch.setattr(Lineage, "update_durations", Lineage.outdate_digests)
    session = members.run((A, B, C), Freeze(A, MIDWAY_S, 0.6))
    assert [*session.errors] == [A] and "another data" in str(session.errors[A])
    assert session.outcomes[B].step == session.outcomes[C].step == 36
    assert members.saved(A)[-1] >= session.fields(A, "step")[-1]["step"] > 0


def test_an_organiser_who_has_been_away_changes_the_rate_but_not_the_end_that_the_others_have_moved() -> None:
    job = crowds.job_of(crowds.Crowd(members=2, settings=("run.steps=1000",)))
    left = replace(Revision.of(job), pace=RunPace(step=300))
    returner = replace(left.ordered(Order(number=7, optimizer={"lr": 1e-5}), job), number=9)
    club = replace(left.ending_at(1500, job), number=1, pace=RunPace(step=1200))
    progress = {"host": MemberProgress(revision=returner), "friend": MemberProgress(revision=club)}
    agreed = agreed_revision(progress, job)
    assert (agreed.steps, agreed.bend, agreed.lr, agreed.number) == (1500, club.bend, 1e-5, 10)


@pytest.mark.parametrize(("start", "seconds"), [(5000.0, 4000.0), (1000.0, 3000.0)], ids=["later", "meanwhile"])
def test_the_time_of_discarded_steps_counts_unless_the_run_has_trained_meanwhile(start: float, seconds: float) -> None:
    job = crowds.job_of(crowds.Crowd(members=2, settings=("run.steps=1000",)))
    first = replace(Revision.of(job), timed=Timed(seconds=1e5, planned=1000, most=1000))
    further = first.trained_to(30, 3000.0).with_sessions([(0.0, 3000.0)])
    discarded = first.trained_to(10, 1000.0).with_sessions([(start, start + 1000.0)])
    progress = {"host": MemberProgress(revision=discarded), "friend": MemberProgress(revision=further)}
    agreed = agreed_revision(progress, job)
    assert (agreed.pace.step, agreed.pace.seconds) == (30, seconds)
    assert agreed_revision(progress | {"friend": MemberProgress(revision=agreed)}, job).pace == agreed.pace


def timed_run(root: Path, timed: Timed, *faults: Arrive | Crash) -> tuple[dict[Peer, Outcome], float, list[str]]:
    """In timing mode, the host begins alone. Returns the outcomes, the time of the end, and the host's notes."""
    settings = f"run.steps={timed.planned}", "schedule={name='linear', warmup=0, decay=0.9}"
    crowd = crowds.Crowd(members=2, settings=settings)
    job = crowds.job_of(crowd)
    cluster = crowds.cluster_of(crowd, 2)
    texts = list[str]()
    ends = list[float]()

    async def program(world: World) -> Outcome:
        is_host = world.me == crowds.HOST
        order = Order(number=1, steps=timed.planned, timed=timed)
        outcome = await work(
            world,
            job,
            crowds.plan_of(job),
            folder=RunFolder(root / world.me).make(),
            local_workers=(world.me,),
            is_host=is_host,
            take_order=lambda: order if is_host else None,
            tell=lambda report: texts.append(report.fields["text"]) if report.kind == "note" else None,
        )
        ends.append(world.now())
        return outcome

    wire = Wire(job.run.peer_deadline)
    simulation = Simulation(cluster, WorldSettings.of(job), numeric=False, open=True, faults=faults, wire=wire)
    return simulation.run(program, peers=[crowds.HOST], return_exceptions=True), max(ends), texts


@pytest.mark.parametrize(
    ("planned", "most", "steps"), [(60, 1000, None), (120, 1000, None), (200, 1000, 150), (60, 70, 70)]
)
def test_a_run_keeps_to_its_time_within_a_quarter_of_its_steps_and_its_corpus(
    tmp_path: Path, used: Used, planned: int, most: int, steps: int | None
) -> None:
    """The time suffices for 100 steps."""
    seconds = 100 * crowds.BATCH_S["T4"]
    outcomes, ended_s, texts = timed_run(tmp_path, Timed(seconds=seconds, planned=planned, most=most))
    if steps is None:
        assert ended_s == pytest.approx(seconds, rel=0.06)
    else:
        assert outcomes[crowds.HOST].step == steps
    assert sum("shortens itself no further" in text for text in texts) == (planned == 200)
    rates = [max(rate for rate, _ in used[t]) for t in sorted(used)]
    assert all(later <= earlier for earlier, later in pairwise(rates))
    assert rates[-1] == pytest.approx(0.1 * rates[0])


def test_a_run_keeps_to_its_time_while_a_friend_comes_and_its_host_is_away(tmp_path: Path) -> None:
    seconds = 100 * crowds.BATCH_S["T4"]
    faults = Arrive("friend-1", 50.0), Crash(crowds.HOST, at=300.0), Arrive(crowds.HOST, 600.0)
    outcomes, ended_s, _ = timed_run(tmp_path, Timed(seconds=seconds, planned=60, most=1000), *faults)
    assert outcomes[crowds.HOST].step == outcomes["friend-1"].step > 80
    assert ended_s == pytest.approx(seconds, rel=0.1)
