"""Scripts join, slow down and leave, in the simulator. Their weights count the steps."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest
import torch

from shared_scripts.groups import Group, Setting, simulate
from shared_scripts.stand_in import Counter, Pace, Taken
from shoal.simulation.virtual.faults import Arrive, Crash

pytestmark = pytest.mark.system

SIZE = 16 * 512
BATCH = 8
PACE = Pace(row_s=0.1)
PAIR = Setting(
    learner=partial(Counter, SIZE), steps=160, batch=BATCH, paces={"a": PACE, "b": PACE}, faults=[Arrive("b", 20.0)]
)
EXACT = 'mixing={name="adaptive", codec="none", late=false}'
STREAMED = ('mixing={name="adaptive", period=16}',)
SLOW_LINK = {"overrides": ['mixing={name="adaptive", period=4}'], "uplink_bytes_per_s": 4000.0}


def played(root: Path, **changes: object) -> Group:
    group = simulate(replace(PAIR, **changes), root).raise_errors()
    assert "a" in group.finishers
    assert all(torch.equal(result, group.results["a"]) for result in group.results.values())
    return group


def counted(group: Group) -> set[float]:
    return {round(value, 2) for value in group.results["a"].tolist()}


def rows_from(group: Group, member: str, step: int) -> list[int]:
    """Of each step from `step` on."""
    rows = {each.step: len(each.positions) for each in group.taken(member)}
    return [rows.get(each, 0) for each in range(step, group.setting.steps)]


@pytest.mark.parametrize("arrival_s", [0.5, 33.3])
@pytest.mark.parametrize("copy_s", [0.0, 0.02, 3.0])
def test_no_step_is_lost_when_the_first_friend_joins(tmp_path: Path, copy_s: float, arrival_s: float) -> None:
    pace = replace(PACE, copy_s=copy_s, row_s=0.5)
    group = played(tmp_path, steps=40, paces={"a": pace, "b": pace}, faults=[Arrive("b", arrival_s)])
    assert counted(group) == {40}
    assert sorted(position for member in "ab" for each in group.taken(member) for position in each.positions) == [
        *range(40 * BATCH)
    ]
    assert bool(group.taken("b")) == (copy_s < 1)


@pytest.mark.parametrize("pause_s", [100.0, 400.0], ids=["waited for", "too long"])
def test_no_step_is_lost_when_the_first_friend_finds_the_host_in_a_pause(tmp_path: Path, pause_s: float) -> None:
    pace = replace(PACE, copy_s=0.03)
    paces = {"a": replace(pace, delays=((19.0, pause_s),)), "b": pace}
    group = played(tmp_path, paces=paces, overrides=[EXACT])
    assert counted(group) == {160}
    assert (group.taken("b")[0].at < 19.0 + pause_s) == (pause_s > 300)


@pytest.mark.parametrize(
    ("arrival_s", "has_same_seed", "needs_snapshot"), [(8.0, True, False), (8.0, False, True), (40.0, True, True)]
)
def test_an_early_friend_with_the_hosts_initial_weights_needs_no_snapshot(
    tmp_path: Path, arrival_s: float, has_same_seed: bool, needs_snapshot: bool
) -> None:
    learners = [Counter(SIZE) for _ in ("job", "host", "friend")]
    if not has_same_seed:
        learners[-1].train(0, [], 1000.0, 1.0)
    faults = [Arrive("b", arrival_s)]
    group = played(tmp_path, learner=iter(learners).__next__, steps=80, faults=faults, **SLOW_LINK)
    notes = [report.fields["text"] for _, report in group.finishers["a"].reports if report.kind == "note"]
    assert any("while the model is sent" in note for note in notes) == needs_snapshot
    assert group.taken("b")
    assert 80 - 4 - 2 <= min(counted(group)) <= max(counted(group)) <= 80 + 4 / 2


def test_a_friend_learns_nothing_from_outdated_weights_unless_the_host_leaves(tmp_path: Path) -> None:
    def idle_steps(group: Group) -> list[Taken]:
        return [each for each in group.taken("b") if not each.order.lr_factor]

    setting = replace(PAIR, steps=80, faults=[Arrive("b", 8.0)], **SLOW_LINK)
    usual = simulate(setting, tmp_path / "usual").raise_errors()
    idle = idle_steps(usual)
    assert 3 < len(idle) < 12 and idle == usual.taken("b")[: len(idle)]
    left = simulate(replace(setting, stops={"a": [idle[1].at]}), tmp_path / "left")
    assert "b" in left.finishers and len(idle_steps(left)) <= 4


@pytest.mark.parametrize("friend", [PACE, Pace(row_s=0.1, copy_s=5.0)], ids=["trains", "stands by"])
def test_a_host_that_leaves_its_loop_ends_the_run_within_a_few_steps(tmp_path: Path, friend: Pace) -> None:
    paces = {"a": replace(PACE, copy_s=0.01), "b": friend}
    group = simulate(replace(PAIR, paces=paces, breaks_at=80, parting_report=b"parting"), tmp_path)
    host, other = group.raise_errors().launches
    assert other.script.channel.reports[PAIR.steps - 1] == {"a": b"parting"}
    assert host.outcome.stopped and other.outcome.stopped and other.outcome.ended_by == "a"
    assert 80 <= host.outcome.step <= 84
    assert other.ended < group.taken("a")[-1].at + 5


def test_a_host_whose_friend_only_stands_by_keeps_its_own_batches_and_waits_for_nothing(tmp_path: Path) -> None:
    pace = replace(PACE, copy_s=2.0)
    group = played(tmp_path, paces={"a": pace, "b": pace})
    assert all(each.order is None for each in group.taken("a"))
    assert group.taken("a")[-1].at < 1.01 * 160 * BATCH * PACE.row_s + 2 * pace.copy_s
    assert counted(group) == {160} and "b" in group.finishers


@pytest.mark.parametrize("overrides", [(), STREAMED], ids=["gradients", "deltas"])
@pytest.mark.parametrize("first_step_s", [10.0, 20.0])
def test_a_friend_whose_first_step_is_slow_gets_half_of_the_rows(
    tmp_path: Path, first_step_s: float, overrides: tuple[str, ...]
) -> None:
    group = played(tmp_path, paces={"a": PACE, "b": replace(PACE, first_step_s=first_step_s)}, overrides=overrides)
    first, second, *_ = group.taken("b")
    assert second.at < first.at + (1.0 if first_step_s < 15 else 5.0)
    assert set(rows_from(group, "b", second.step)) == {BATCH // 2}
    assert overrides or counted(group) == {160}


@pytest.mark.parametrize("member", "ab")
@pytest.mark.parametrize(
    "pace",
    [replace(PACE, delays=((30.0, 25.0),)), replace(PACE, slowdown=lambda now: 20.0 if 30 < now < 90 else 1.0)],
    ids=["pause", "slow for a while"],
)
def test_a_member_gets_its_rows_back_after_a_passing_delay(tmp_path: Path, member: str, pace: Pace) -> None:
    group = played(tmp_path, steps=240, paces={"a": PACE, "b": PACE, member: pace})
    assert 0 in rows_from(group, member, 40)
    assert set(rows_from(group, member, 170)) == {BATCH // 2}
    assert counted(group) == {240}


@pytest.mark.parametrize("overrides", [(), STREAMED], ids=["gradients", "deltas"])
@pytest.mark.parametrize("hangs_at", [30.0, 74.0], ids=["in the middle", "in the last steps"])
def test_the_host_outlasts_a_script_that_hangs(tmp_path: Path, hangs_at: float, overrides: tuple[str, ...]) -> None:
    if hangs_at > 30:
        hangs_at = played(tmp_path / "usual", overrides=overrides).taken("b")[-1].at - 0.1
    hung = replace(PACE, delays=((hangs_at, math.inf),))
    group = played(tmp_path, paces={"a": PACE, "b": hung}, overrides=overrides)
    assert group.finishers["a"].ended < 160 * BATCH * PACE.row_s + 20
    assert overrides or counted(group) == {160}


def test_a_very_slow_script_is_waited_for_only_as_long_as_the_others_patience(tmp_path: Path) -> None:
    slow = Pace(row_s=3.0, delays=((50.0, math.inf),))  # it hangs in its third step, so its speed is known
    group = played(tmp_path, paces={"a": PACE, "b": slow})
    times = [each.at for each in group.taken("a")]
    assert max(later - earlier for earlier, later in pairwise(times)) < 20
    assert counted(group) == {160}


@pytest.mark.parametrize("copy_s", [0.0, 0.05], ids=["as a spare", "on standby"])
def test_a_weak_host_takes_over_from_its_only_worker_whose_script_hangs(tmp_path: Path, copy_s: float) -> None:
    paces = {"a": Pace(row_s=1.0, copy_s=copy_s), "b": Pace(row_s=0.02, copy_s=copy_s, delays=((45.0, math.inf),))}
    group = played(tmp_path, paces=paces, overrides=[EXACT, 'run.wait_deadline="2 min"'], limit_s=2000.0)
    assert BATCH in rows_from(group, "b", 0)
    assert rows_from(group, "a", 159) == [BATCH]
    assert counted(group) == {160}


def test_a_host_on_standby_loses_only_its_trials_when_the_only_worker_crashes(tmp_path: Path) -> None:
    paces = {"a": Pace(row_s=1.0), "b": Pace(row_s=0.02)}
    faults = [Arrive("b", 20.0), Crash("b", at=150.0)]
    group = played(tmp_path, steps=800, paces=paces, faults=faults, overrides=[EXACT], uplink_bytes_per_s=2e4)
    trials = [each for each in group.finishers["a"].script.taken if each.order is not None and each.order.is_trial]
    assert 0 < len(trials) < 8 < 100 < len(group.taken("b"))
    assert min(counted(group)) >= 800 - len(trials)


def test_long_evaluations_of_unequal_lengths_cost_no_member_its_rows(tmp_path: Path) -> None:
    paces = {
        "a": replace(PACE, evaluates_every=40, evaluation_s=60.0),
        "b": replace(PACE, evaluates_every=40, evaluation_s=70.0),
    }
    group = played(tmp_path, paces=paces, overrides=STREAMED)
    assert set(rows_from(group, "b", 40)) == {BATCH // 2}
    host, friend = (group.finishers[member].script.evaluated for member in "ab")
    assert [*friend] == [40, 80, 120] and all(torch.equal(host[step], friend[step]) for step in friend)


def test_a_step_copies_at_most_a_quarter_of_the_weights_at_a_period_of_16(tmp_path: Path) -> None:
    group = played(tmp_path, overrides=STREAMED)
    for member in "ab":
        together = [each for each in group.taken(member) if each.order is not None and each.order.workers == 2]
        assert len(together) > 100
        epochs = {choice["step"] for choice in group.choices}  # the first step of each loads all weights
        assert len(epochs) <= 4
        assert max(each.copied for each in together if each.step not in epochs) <= SIZE / 4
    assert 160 - 16 - 2 <= min(counted(group)) < max(counted(group)) <= 160


def test_the_copies_end_when_the_last_friend_has_left(tmp_path: Path) -> None:
    pace = replace(PACE, copy_s=0.02)
    group = played(tmp_path, paces={"a": pace, "b": pace}, faults=[Arrive("b", 20.0), Crash("b", at=40.0)])
    alone = [each for each in group.taken("a") if each.at > 50]
    assert group.taken("b") and len(alone) > 50
    copying_s = sum(each.copied for each in alone) / SIZE * pace.copy_s
    assert copying_s < 0.012 * (alone[-1].at - alone[0].at)
    assert 159 <= min(counted(group)) <= max(counted(group)) <= 161


def test_slow_copies_make_the_members_stream_deltas(tmp_path: Path) -> None:
    periods = []
    for copy_s in (0.0, 0.1):
        pace = replace(PACE, copy_s=copy_s)
        group = played(tmp_path / str(copy_s), paces={"a": pace, "b": pace})
        periods.append(
            next(each["mixing"] for each in reversed(group.choices) if len(each["shares"]) > 1).get("period")
        )
    assert periods[0] is None and periods[1] > 1


@pytest.mark.parametrize("overrides", [(), STREAMED], ids=["gradients", "deltas"])
def test_a_friend_whose_weights_are_not_finite_does_not_harm_the_host(
    tmp_path: Path, overrides: tuple[str, ...]
) -> None:
    class Broken(Counter):
        def train(self, step: int, positions: list[int], lr_factor: float, decay_factor: float) -> None:
            is_friend = positions[0] % BATCH > 0
            super().train(step, positions, math.nan if is_friend and step == 60 else lr_factor, decay_factor)

    group = played(tmp_path, learner=partial(Broken, SIZE), overrides=overrides)
    assert min(counted(group)) >= (130 if overrides else 159)
    assert set(rows_from(group, "b", 61)) == {BATCH // 2}


def test_a_member_on_standby_gets_the_last_report_of_a_host_that_has_trained_alone(tmp_path: Path) -> None:
    paces = {"a": replace(PACE, copy_s=0.01), "b": Pace(row_s=0.1, copy_s=5.0)}
    group = played(tmp_path, paces=paces, parting_report=b"parting")
    assert group.finishers["b"].script.channel.reports[PAIR.steps - 1] == {"a": b"parting"}


def test_reports_reach_all_members_and_the_last_one_comes_with_the_final_model(tmp_path: Path) -> None:
    paces = {"a": PACE, "b": PACE, "c": Pace(row_s=5.0)}
    group = played(tmp_path, paces=paces, faults=[Arrive("b", 5.0), Arrive("c", 5.0)])
    reports = {member: group.finishers[member].script.channel.reports for member in paces}
    assert not any(rows_from(group, "c", 100))
    for step in (120, 159):
        assert reports["a"][step] == {"b": b"%d" % step}
        assert reports["c"][step] == dict.fromkeys("ab", b"%d" % step)
