"""Each check of the schedules can fail: it notices one change to the record of a run that has passed."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from elastic import checks, invariants, large_groups, materials, spikes
from elastic.drawing import draw
from elastic.playing import Played, play
from elastic.schedules import Defect, Event, Revised, Schedule, SlowMember, Spiked
from shoal.core.state import checkpoint, rotation, soundness
from shoal.core.state.soundness import Returns, Soundness
from shoal.elastic.monitor import Monitor
from shoal.mixing.deltas import bounds
from shoal.runtime.worker import Report

pytestmark = pytest.mark.system

Mutation = Callable[[Played], None]
CALM = replace(draw(31), steps=8, events=())
"""Three replicas that sum exact gradients, without a fault."""
FAULTY = replace(CALM, method="adaptive", period=2, steps=48, defects=(Defect("b", "deltas", 1000, noise=True),))
FAULTY = replace(FAULTY, host="a", anchor="c", speeds=dict.fromkeys("abc", 1.0))
ENDED = replace(FAULTY, defects=(), has_shards=True, events=(Event(30.0, "shoal end", ("a",)),))
REVISED = replace(CALM, steps=12, revised=Revised(5.0, "time"))
SPIKED = replace(CALM, steps=20, spike=Spiked(step=14, is_finite=True))
SLOW_PATH = Event(0.0, "slow path", ("friend-1", "friend-5"))
EXPULSION = Event(30.0, "expulsion", ("friend-2",))
END = Event(130.0 + large_groups.QUIET_S, "shoal end", ("host",))
LARGE = replace(large_groups.draw(0), events=(SLOW_PATH, EXPULSION, END), anchor="host", has_shards=False, redial_s=0.0)
LARGE = replace(LARGE, speeds=dict.fromkeys(["host", *(f"friend-{k}" for k in range(1, 7))], 1.0))


@pytest.fixture(scope="module")
def passed(tmp_path_factory: pytest.TempPathFactory) -> Callable[[Schedule], Played]:
    records: dict[str, Played] = {}

    def record_of(schedule: Schedule) -> Played:
        if str(schedule) not in records:
            records[str(schedule)] = play(schedule, tmp_path_factory.mktemp("run"))
            assert checks.problems(records[str(schedule)]) == []
        return copy.deepcopy(records[str(schedule)])

    return record_of


def lose_a_sample(played: Played) -> None:
    played.exports[checks.together(played)[0]][materials.MARKS][40] = 0.0


def read_a_further_sample(played: Played) -> None:
    played.drawn |= {len(played.drawn)}
    played.schedule = replace(played.schedule, has_shards=True)


def delay_the_steps(played: Played) -> None:
    delay_s = checks.SLOWDOWN * materials.alone(played.schedule).seconds - checks.last_step_at(played) + 1
    played.events = [replace(event, at=event.at + delay_s) for event in played.events]


def change_an_offered_model(played: Played) -> None:
    played.announced["a"] = {name: weights + 1 for name, weights in played.exports["a"].items()}


def repeat_a_step(played: Played) -> None:
    played.last_launch("a").first_peers = ["a"]
    for launch in played.launches:
        launch.began = -200.0
    played.events.append(replace(next(event for event in played.events_of("step") if event.peer != "a"), at=-100.0))


def train_on_after_the_end(played: Played) -> None:
    played.last_launch("b").ended += 100.0
    played.events.append(replace(played.events_of("step")[-1], peer="b", at=played.last_launch("b").ended))


def name_a_reached_member(played: Played) -> None:
    played.last_launch("b").ended = played.ending.ended
    for launch in played.launches:
        launch.began = -200.0
    played.ending.outcome = replace(played.ending.outcome, unreached=("b",))


def warn_at_the_second_end(played: Played) -> None:
    played.second_ending.fields("note")[-1]["text"] = "b may train on"


def train_on_an_absent_shard(played: Played) -> None:
    played.unheld.add(("b", 0))


def keep_an_older_end(played: Played) -> None:
    played.used_settings[-1] = replace(played.used_settings[-1], steps=24)


def overfill_a_disk(played: Played) -> None:
    played.disks["b"].capacity_bytes = 1
    played.disks["a"].refused.append(0)


def raise_one_members_rate(played: Played) -> None:
    played.used_settings[-1] = replace(played.used_settings[-1], rate=1.0)


def blame_a_sound_member(played: Played) -> None:
    played.schedule = replace(played.schedule, defects=(Defect("a", "deltas", 1000),))


def forget_a_suspicion(played: Played) -> None:
    roles = dict.fromkeys("abc", "worker")
    fields = {"step": 1, "roles": roles, "reports": {}}
    played.events.append(replace(played.events_of("roles")[-1], at=invariants.set_aside(played)["b"], fields=fields))


def halve_the_pace(played: Played) -> None:
    for event in played.events_of("step"):
        event.fields["step"] //= 2


def drop_the_notes(played: Played) -> None:
    for launch in played.launches:
        launch.reports = [(at, report) for at, report in launch.reports if report.kind != "note"]


def name_another_path(played: Played) -> None:
    note = Report(kind="note", fields={"step": 0, "text": "the path between friend-3 and host carries only 1 Mbit/s"})
    played.launches[0].reports.append((1.0, note))


def lose_both_ends_of_a_cut(played: Played) -> None:
    played.schedule = played.schedule.with_events(Event(20.0, "cut", ("friend-2", "friend-3"), 100.0))
    for fields in played.last_launch("host").fields("members"):
        fields["peers"] = ["host"]


def begin_a_late_epoch(played: Played) -> None:
    played.events.append(replace(played.events_of("roles")[-1], at=END.at - 1))


def send_the_model_twice(played: Played) -> None:
    arrival = replace(played.events_of("renewal")[-1], peer="host", fields={"reason": "the model has arrived"})
    played.events += [replace(arrival, at=END.at - 2e-6), replace(arrival, at=END.at - 1e-6)]


def return_without_a_spike(played: Played) -> None:
    played.events.append(replace(played.events_of("returned")[0], peer="a", fields={"number": 2, "reason": ""}))


def spoil_the_result(played: Played) -> None:
    played.exports["a"][materials.MARKS][0] = math.nan


MUTATIONS: list[tuple[Schedule, Mutation, list[str]]] = [
    (CALM, lose_a_sample, ["model:", "exactness:", "samples:", "result: neither"]),
    (CALM, read_a_further_sample, ["samples:"]),
    (CALM, delay_the_steps, ["time:"]),
    (CALM, change_an_offered_model, ["result: the finished model"]),
    (CALM, repeat_a_step, ["work:"]),
    (ENDED, train_on_after_the_end, ["end: b trains on"]),
    (ENDED, name_a_reached_member, ["end: b is said not to answer"]),
    (ENDED, warn_at_the_second_end, ["end: after"]),
    (ENDED, train_on_an_absent_shard, ["shards:"]),
    (ENDED, overfill_a_disk, ["disk: b holds", "disk: a has no room"]),
    (REVISED, raise_one_members_rate, ["revision: the rate of"]),
    (REVISED, keep_an_older_end, ["revision:"]),
    (SPIKED, return_without_a_spike, ["return: a goes back at"]),
    (SPIKED, spoil_the_result, ["sound: a has finished"]),
    (SPIKED, drop_the_notes, ["return: a goes back from"]),
    (FAULTY, blame_a_sound_member, ["suspicion: b is sound"]),
    (FAULTY, forget_a_suspicion, ["suspicion: b is set aside"]),
    (LARGE, halve_the_pace, ["pace:"]),
    (LARGE, drop_the_notes, ["path: no note names the slow"]),
    (LARGE, name_another_path, ["path: the path between friend-3"]),
    (LARGE, lose_both_ends_of_a_cut, ["path: both", "path: no note names the cut"]),
    (LARGE, begin_a_late_epoch, ["roles:"]),
    (LARGE, send_the_model_twice, ["roles: host receives"]),
]


@pytest.mark.parametrize(("schedule", "mutate", "beginnings"), MUTATIONS, ids=[each[1].__name__ for each in MUTATIONS])
def test_a_check_notices(
    passed: Callable[[Schedule], Played], schedule: Schedule, mutate: Mutation, beginnings: list[str]
) -> None:
    played = passed(schedule)
    mutate(played)
    problems = checks.problems(played)
    assert [each for each in beginnings if not any(problem.startswith(each) for problem in problems)] == [], problems


def test_a_check_notices_a_slow_member_that_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Monitor, "renew", lambda monitor, reason: None)
    slow = SlowMember(member="b", at=0.0, step_s=10.0, label="update")
    schedule = replace(FAULTY, period=0, steps=16, defects=(), slow=slow)
    assert any(problem.startswith("pace:") for problem in invariants.problems(play(schedule, tmp_path)))


def test_a_check_notices_weights_without_bounds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "MULTIPLE", math.inf)
    assert any(problem.startswith("bounds:") for problem in invariants.problems(play(FAULTY, tmp_path)))


def test_a_check_notices_a_rotation_that_keeps_only_spoilt_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rotation, "staying", lambda folder, keep, older: {*checkpoint.committed(folder)[-1:]})
    monkeypatch.setattr(Soundness, "is_sound", lambda history, step: True)
    monkeypatch.setattr(Returns, "last_valid_step", lambda returns, other: math.inf)
    monkeypatch.setattr(soundness, "MOST_TRIES", 0)
    problems = "\n".join(spikes.problems(play(SPIKED, tmp_path)))
    assert "no sound checkpoint is left" in problems
    assert "a gives up, and its newest checkpoint" in problems
