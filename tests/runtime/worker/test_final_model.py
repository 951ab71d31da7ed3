"""Every member of an elastic run ends with the same model, also one that left early or comes late."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from runtime.worker.hosted import Members, fill_disk
from runtime.worker.networks import NET
from runtime.worker.test_own_trouble import A, B, C, members_of
from runtime.worker.test_pooled_faults import plans_once
from shoal.analysis.report import Progress
from shoal.elastic.controller import Controller
from shoal.elastic.stages import placement
from shoal.errors import LACKS_MEMBERS, UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.simulation.virtual.faults import Arrive, Crash, Partition

pytestmark = pytest.mark.system

__all__ = ["plans_once"]

D = "p0003"
MakeJob = Callable[..., Job]


@pytest.mark.parametrize(
    "kind",
    [
        "all-reduce",
        "private",
        "pooled",
        "diloco",
        "decoupled",
        "gossip",
    ],
)
def test_late_members_get_the_final_model_from_any_finished_member(
    make_job: MakeJob, tmp_path: Path, kind: str
) -> None:
    members = members_of(kind, make_job, tmp_path, "run.steps=7")
    first = members.run((A, B, C), Crash(A, step=5))
    assert [outcome.missing for outcome in first.outcomes.values()] == [(A,), (A,)]
    members.check_exports((B, C))
    final = members.exported(B)

    second = members.run((C,), Arrive(A, 2.0), Arrive(D, 4.0), serving={C}, leaves={C: 8.0})
    assert not second.errors and second.fields(C, "serving")
    assert [(one.step, one.stopped, one.missing) for one in second.outcomes.values()] == [(7, False, ())] * 3
    assert second.ended_at[A] < 4.0 < second.ended_at[D] < 8.0 <= second.ended_at[C]
    members.check_exports((A, C, D), final)


@pytest.mark.parametrize("kind", ["all-reduce", "private", "pooled"])
def test_member_whose_disk_was_full_gets_the_final_model(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    members = members_of(kind, make_job, tmp_path)
    with monkeypatch.context() as patch:
        fill_disk(patch, tmp_path / B, lambda step: step > 2)
        first = members.run((A, B, C))
    assert first.outcomes[A].missing == (B,) and "--serve" in str(first.errors[B])
    final = members.exported(A)
    assert not members.run((A,), Arrive(B, 2.0), serving={A}, leaves={A: 5.0}).errors
    members.check_exports((A, B), final)


def test_serving_member_stays_when_the_others_finish(make_job: MakeJob, tmp_path: Path) -> None:
    members = members_of("all-reduce", make_job, tmp_path)
    session = members.run((A, B, C), Arrive(D, 5.0), serving={B}, leaves={B: 8.0})
    assert max(session.ended_at[A], session.ended_at[C]) < 5.0 < session.ended_at[D] < 8.0
    members.check_exports((A, B, C, D))


def test_member_that_has_finished_alone_takes_the_served_model(make_job: MakeJob, tmp_path: Path) -> None:
    members = members_of("diloco", make_job, tmp_path, "run.steps=7")
    members.run((A, B), Crash(A, step=5))
    final = members.exported(B)
    members.run((A,))
    members.run((B,), Arrive(A, 2.0), serving={B}, leaves={B: 8.0})
    members.check_exports((A, B), final)


def test_training_alone_does_not_change_the_final_model(make_job: MakeJob, tmp_path: Path) -> None:
    members = members_of("all-reduce", make_job, tmp_path, "run.steps=12")
    members.run((A, B, C), Crash(A, step=3))
    final = members.exported(B)
    members.run((A,), Crash(A, step=11))
    assert members.saved(A)[-1] == 10
    members.run((B,), Arrive(A, 2.0), serving={B}, leaves={B: 5.0})
    members.check_exports((A, B), final)


def test_pool_that_cannot_hold_the_model_still_hands_it_over(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = members_of("pooled", make_job, tmp_path)
    members.run((A, B, C))

    def refuse(*arguments: object) -> None:
        raise UserError("it does not fit")

    monkeypatch.setattr(placement, "planned", refuse)
    small = tuple(replace(device, memory_bytes=1e3) for device in members.cluster.devices)
    members = replace(members, cluster=replace(members.cluster, devices=small))
    session = members.run((B,), Arrive(D, 2.0), serving={B}, leaves={B: 6.0})
    assert not session.fields(B, "plan") and session.fields(B, "serving")
    assert session.ended_at[D] < 6.0 and not session.outcomes[D].stopped
    members.check_exports((A, D))


def test_served_pool_names_its_absent_member_and_serves_without_delay_when_that_returns(
    make_job: MakeJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = members_of("pooled", make_job, tmp_path)
    choose = placement.Chooser.choose
    wait = Controller._begin_waiting
    leaders: list[tuple[str | None, str]] = []

    def choose_for_three(chooser: placement.Chooser, machines: Any, *arguments: Any, **options: Any) -> Any:
        if len(machines) < 3:
            return placement.PlanChoice(plan=None, why="too small")
        return choose(chooser, machines, *arguments, **options)

    def wait_and_ask(controller: Controller) -> None:
        wait(controller)
        leaders.append(controller.leader())

    monkeypatch.setattr(placement.Chooser, "choose", choose_for_three)
    monkeypatch.setattr(Controller, "_begin_waiting", wait_and_ask)
    session = members.run((A, B, C), Crash(C, at=10.0), Arrive(C, 12.0), serving={A}, leaves={A: 20.0})
    assert leaders == [(None, f"{LACKS_MEMBERS}: too small; absent: {C}")] * 2
    assert [fields["chat"] for fields in session.fields(A, "serving")] == [True, False, True]
    assert len(session.fields(A, "eval")) == 1
    assert [outcome.stopped for outcome in session.outcomes.values()] == [False] * 3


def test_member_that_returns_to_a_finished_pool_shows_the_runs_length(make_job: MakeJob, tmp_path: Path) -> None:
    members = members_of("pooled", make_job, tmp_path)
    members.run((A, B, C))
    reports = [report for peer, report in members.run((A, B, C)).reports if peer == B]
    progress = Progress()
    for report in reports[: [report.kind for report in reports].index("checkpoint")]:
        progress(report)
    assert progress.steps == 6


def test_running_statistics_are_equal_in_all_exports(make_job: MakeJob, tmp_path: Path) -> None:
    members = members_of("all-reduce", make_job, tmp_path)
    job = make_job(*NET, "run.steps=4", "batch.size=12", "run.sample=0", 'mixing={name="all-reduce"}')
    three = replace(members.cluster, devices=members.cluster.devices[:3])
    members = Members(job, planning.plan(job, three), members.cluster, tmp_path)
    members.run((A, B, C))
    assert any("running_mean" in name for name in members.exported(A))
    members.check_exports((A, B, C))


# ------------------------------------------------------------------------------------------------------ private runs


@pytest.mark.parametrize("hosted", [True, False])
def test_resumed_private_run_waits_for_its_minimum_of_members(make_job: MakeJob, tmp_path: Path, hosted: bool) -> None:
    members = members_of("private", make_job, tmp_path, "data.min_members=3", "run.steps=8")
    members.run((A, B, C), *(Crash(peer, step=5) for peer in (A, B, C)), hosted=hosted)
    session = members.run((A,), Arrive(B, 3.0), Arrive(C, 6.0), hosted=hosted)
    waiting = session.fields(A, "waiting")
    assert [one["step"] for one in waiting] == [4, 4]
    assert waiting[0]["text"].startswith(f"waiting for members: 1 of 3 are in the run; absent: {B}, {C}; ")
    assert f"`shoal join {tmp_path / A} --min-members 2`" in waiting[1]["text"]
    for outcome in session.outcomes.values():
        assert (outcome.rounds, outcome.member_rounds) == (4, {A: 4, B: 4, C: 4})
    members.check_exports((A, B, C))


def test_lower_minimum_at_one_member_lets_the_run_go_on(make_job: MakeJob, tmp_path: Path) -> None:
    members = members_of("private", make_job, tmp_path, "run.steps=8")
    members.run((A, B), Crash(A, step=5), Crash(B, step=5))
    lowered = members_of("private", make_job, tmp_path, "run.steps=8", "data.min_members=1")
    outcome = lowered.run((A,)).outcomes[A]
    assert (outcome.rounds, outcome.member_rounds, outcome.missing) == (4, {A: 4, B: 2}, (B,))


@pytest.mark.parametrize("step", [3, 5])
def test_sites_that_lose_each_other_do_not_finish_separately(make_job: MakeJob, tmp_path: Path, step: int) -> None:
    members = members_of("private", make_job, tmp_path)
    session = members.run((A, B), Crash(B, step=step), leaves={A: 10.0})
    assert session.outcomes[A].stopped and session.fields(A, "waiting") and members.saved(A)[-1] < 6
    session = members.run((B,), Arrive(A, 3.0))
    assert not any(outcome.stopped for outcome in session.outcomes.values())
    members.check_exports((A, B))


def test_private_run_survives_a_partition_at_any_time(make_job: MakeJob, tmp_path: Path) -> None:
    seconds = members_of("private", make_job, tmp_path).run((A, B)).ended_at[A]
    for tenth in range(1, 11):
        members = members_of("private", make_job, tmp_path / str(tenth))
        session = members.run((A, B), Partition(((B,),), seconds * tenth / 10, 3.0), leaves={A: 20.0, B: 20.0})
        members.check_exports([peer for peer, outcome in session.outcomes.items() if not outcome.stopped])


def test_rounds_of_sampled_sites_are_counted(make_job: MakeJob, tmp_path: Path) -> None:
    members = members_of("private", make_job, tmp_path, "mixing.clients=2", "run.steps=10")
    outcomes = members.run((A, B, C)).outcomes
    assert outcomes[A].member_rounds == outcomes[C].member_rounds
    assert (outcomes[A].rounds, sum(outcomes[A].member_rounds.values())) == (5, 10)


def test_run_that_has_spent_its_privacy_budget_is_served(make_job: MakeJob, tmp_path: Path) -> None:
    privacy = "mixing.privacy={clip=0.1, noise=2.0, epsilon=3.5}"
    members = members_of("private", make_job, tmp_path, privacy, "run.steps=40")
    step = members.run((A, B)).outcomes[A].step
    session = members.run((B,), Arrive(C, 3.0), serving={B}, leaves={B: 8.0})
    assert step < 40 and (session.outcomes[C].step, session.outcomes[C].stopped) == (step, False)
    members.with_job(members_of("private", make_job, tmp_path, privacy, f"run.steps={step}").job).check_exports((A, C))


def test_member_that_only_waited_reports_its_earlier_checkpoint(make_job: MakeJob, tmp_path: Path) -> None:
    members = members_of("private", make_job, tmp_path)
    members.run((A, B), Crash(A, step=5), Crash(B, step=5))
    outcome = members.run((A,), leaves={A: 2.0}).outcomes[A]
    assert (outcome.stopped, outcome.checkpoint) == (True, str(tmp_path / A / "checkpoints" / "step-00000004"))


def test_host_without_a_checkpoint_helps_to_complete_the_interrupted_first_round(
    make_job: MakeJob, tmp_path: Path
) -> None:
    members = members_of("private", make_job, tmp_path)
    members.run((A, B), Crash(A, step=1, silent=True), leaves={B: 5.0})
    assert (members.saved(A), members.saved(B)) == ([], [2])
    session = members.run((A,), Arrive(B, 2.0))
    assert max(session.ended_at.values()) < 5.0  # neither has waited until its deadline
    members.check_exports((A, B))
