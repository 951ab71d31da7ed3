"""Seeded fault schedules end well and in time, with replicas and with pools. `__main__.py` plays further seeds."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from elastic import checks, invariants
from elastic.drawing import draw
from elastic.playing import play
from elastic.schedules import Event
from shoal.elastic.closing import FINISHED_APART
from shoal.elastic.replicas.layout import NO_MODEL

pytestmark = pytest.mark.system

COVERED = {
    5: {
        "slow links",
        "streamed deltas",
        "owners of deltas",
        "outer momentum",
        "staggered arrivals",
        "power-cut",
        "relaunch",
    },
    31: {"200 epochs or more", "sleep", "equal to one process"},
    35: {"6 members", "crash", "host asleep at the end"},
    55: {"hand-over"},  # a member is admitted during the last step
    1009: {"weak host"},  # a member is relaunched before the others have agreed on its departure
    2026: {"equal to one process"},  # the host wakes one step behind its friend
    6180: {"equal to one process"},  # it takes one step alone, and its friend three
    2014: {"sleep", "ctrl-c"},  # a joiner wakes cut off, and the last that it has heard is that another has left
    3006: {"streamed deltas"},  # an evaluation is due just after joiners have set the agreed weights back
    3009: {"host asleep at the end", "slow links"},  # its link is too slow to answer a ballot within a second
    5102: {"ctrl-c", "sleep"},  # on a ring, one survivor is two hops from a member that is lost
    5246: {"weak host", "ctrl-c"},  # the others wait for each pass that the host times
    6080: {"sleeping host"},  # it wakes alone, and takes in a friend that is five steps ahead
    6265: {"relaunch"},  # under local SGD, a member returns with parameters from before the last average
    6365: {"power-cut", "crash"},  # a member returns just after the host has evaluated the last step
    6517: {"weak host", "relaunch"},  # a member asks to join while the host, back from a partition, is in a long step
    6682: {"streamed deltas", "ctrl-c"},  # a wait for a member that has left fails while its departure is agreed
    6810: {"ctrl-c", "equal to one process"},  # the host leaves before the sums of the last evaluation have arrived
    7160: {"weak host", "slow links"},  # the host wakes two steps behind, and begins an epoch before its friend does
    362: {"partition", "latecomer", "hand-over"},
    19: {"6 members", "crash", "ctrl-c", "partition", "equal to one process"},
    7735: {"host asleep at the end", "latecomer"},  # it gets the last evaluation from a member that serves
    8355: {"partition", "equal to one process"},  # both sides of a pool finish before they meet again
    8726: {"power-cut", "relaunch"},  # failures prevent the first two rounds of Decoupled DiLoCo
    8207: {"latecomer"},  # the member that serves is on standby at the end
    102: {"sleep", "host asleep at the end"},  # it wakes alone, and its step outlasts the ballot that admits it
    85: {"weak host", "staggered arrivals", "power-cut"},
    91070: {"latecomer", "call to a returning host"},  # the latecomer has gone before the host is called
    92265: {"strides", "cut"},  # an evaluation is due while the rounds that repair a set-back are in flight
    95007: {"crash", "ctrl-c"},  # a member leaves after a failure has prevented one fragment's outer step
    96248: {"ended by the host", "slow links"},  # the decision to end reaches the members at different times
    99525: {"weak host", "sleep"},  # a joiner takes its first step while a member that has woken is on standby
    130197: {"revision that was missed", "sleep"},
    130350: {"spike of the loss", "return that was missed"},  # a pool's last stage moves just after the spike
    130397: {"spike of NaN", "strides"},  # members come while the others go back, and one goes back before it starts
    130046: {"full disk of an origin"},
    130000: {"slow update"},
    130184: {"unreported slowness"},  # the slow member is a spare, which falls behind
    235: {"relaunch", "latecomer", "hand-over"},
}
"""Seed → what it is played for."""
IN_BOTH_LAYOUTS = {
    *("crash", "power-cut", "ctrl-c", "relaunch", "partition", "sleep", "host asleep at the end", "latecomer"),
    *("6 members", "weak host", "staggered arrivals", "hand-over", "equal to one process"),
}
SLOW_SEEDS = (
    *range(300),
    *(30079, 30087, 130075, 130103, 130159, 132053, 133113, 133156),
    *(141062, 141066, 141087, 141097, 141129, 141178, 150762, 150836, 160017, 170138, 170186, 170502),
)
FURTHER = [pytest.param(seed, marks=pytest.mark.slow) for seed in SLOW_SEEDS if seed not in COVERED]
"""Among them is a pool with 200 epochs, which takes half a minute."""


@pytest.mark.parametrize("seed", [*COVERED, *FURTHER])
def test_a_run_ends_well_and_in_time(tmp_path: Path, seed: int) -> None:
    played = play(draw(seed), tmp_path)
    assert checks.problems(played) == [], f"\n{played.schedule}"
    assert COVERED.get(seed, set()) <= checks.ingredients(played)


def test_a_woken_host_is_admitted_before_it_notices_that_a_third_member_has_gone(tmp_path: Path) -> None:
    events = Event(21.2, "join", ("a",)), Event(82.57, "sleep", ("c",), 277.43), Event(104.52, "crash", ("a",))
    assert checks.problems(play(replace(draw(65), events=events), tmp_path)) == []


def test_a_weak_host_gives_up_its_step_when_it_finds_the_others_again(tmp_path: Path) -> None:
    schedule = draw(6517)
    (partition,) = schedule.of(schedule.host, "partition")
    played = play(replace(schedule, events=(partition,)), tmp_path)
    assert checks.problems(played) == []
    assert played.finishers[schedule.host].ended < partition.until + 0.5 * schedule.host_step_s


@pytest.mark.parametrize("is_admitted", [False, True])
def test_ctrl_c_ends_a_newcomers_wait_for_a_weak_host_at_once(tmp_path: Path, is_admitted: bool) -> None:
    """After a failure, the host's long pass holds up the ballot. Otherwise it holds up the first meeting."""
    schedule = replace(draw(51009), steps=16)
    if is_admitted:
        schedule = replace(schedule, events=()).with_events(*(Event(10.0, "join", (peer,)) for peer in "bcde"))
        schedule = schedule.with_events(Event(12.0, "ctrl-c", ("e",)))
    (stop,) = schedule.of("e", "ctrl-c")
    played = play(schedule, tmp_path)
    assert checks.problems(played) == []
    assert next(launch.ended for launch in played.launches if launch.member == "e") < stop.at + 2.0


def test_a_pools_host_that_is_called_during_its_last_step_alone_gets_the_kept_model(tmp_path: Path) -> None:
    played = play(draw(60066), tmp_path)
    assert checks.problems(played) == []
    assert not invariants.says_it_is_apart(played.finishers["d"])


def test_the_sides_of_a_pool_that_have_finished_apart_each_keep_their_model(tmp_path: Path) -> None:
    """They meet when the host returns, which gets the model of the larger side."""
    events = Event(40.0, "ctrl-c", ("a",)), Event(90.0, "partition", ("d",), 600.0), Event(700.0, "relaunch", ("a",))
    speeds = dict.fromkeys("abcd", 1.0)
    played = play(replace(draw(60066), speeds=speeds, host="a", redial_s=0.0, events=events), tmp_path)
    assert played.announced.keys() == {"b", "c", "d"}
    assert invariants.problems(played) == []
    assert [FINISHED_APART in played.finishers[member].notes for member in "abcd"] == [False, False, False, True]


def test_a_founder_that_is_cut_off_before_it_has_the_model_says_so_and_waits(tmp_path: Path) -> None:
    """It has been on standby from the start."""
    played = play(replace(draw(91249), steps=24, events=(Event(20.0, "exile", ("e",)),)), tmp_path)
    assert checks.problems(played) == []
    assert played.last_launch("e").fields("waiting")[-1]["text"].endswith(NO_MODEL)


def test_friends_that_keep_the_model_send_it_without_timing_a_pass(tmp_path: Path) -> None:
    """That would take 10 s."""
    events = Event(30.0, "crash", ("b",)), Event(200.0, "relaunch", ("b",))
    played = play(replace(draw(92498), steps=8, speeds={"b": 1.0, "c": 0.5}, events=events), tmp_path)
    assert checks.problems(played) == []
    (loading_at,) = (at for at, report in played.finishers["c"].reports if "loading" in report.fields.get("text", ""))
    assert played.finishers["b"].ended < loading_at + 2.0


def test_a_pool_saves_checkpoints_although_its_members_change_at_every_step(tmp_path: Path) -> None:
    schedule = draw(7582)
    lapses, sleep = schedule.events
    played = play(
        replace(schedule, steps=12, events=(replace(lapses, count=4), replace(sleep, seconds=90.0))), tmp_path
    )
    assert checks.problems(played) == []
    assert max(fields["rolled_back"] for fields in played.finishers["a"].fields("plan")) <= 2
    assert len(played.finishers["a"].fields("checkpoint")) >= 6


def test_the_result_is_kept_for_a_host_that_sleeps_before_the_first_meeting(tmp_path: Path) -> None:
    speeds = {"a": 0.02, "b": 1.0}
    schedule = replace(draw(5246), steps=8, speeds=speeds, events=(Event(1.0, "sleep", ("a",), 200.0),))
    played = play(schedule, tmp_path)
    assert checks.problems(played) == []
    assert checks.handed_over(played) == ["a"]


def test_samples_are_drawn_again_if_a_member_leaves_after_an_outer_step_that_a_failure_has_prevented(
    tmp_path: Path,
) -> None:
    played = play(replace(draw(5230), method="diloco"), tmp_path)
    assert checks.problems(played) == []
    changes = [(fields["step"], fields["kept"]) for fields in played.finishers["a"].fields("members")]
    assert changes[:2] == [(8, {"c": 4}), (9, {"b": 4})]


@pytest.mark.parametrize("layout", ["replicas", "pool"])
def test_the_chosen_seeds_have_each_ingredient(layout: str) -> None:
    covered = {name for seed, names in COVERED.items() if draw(seed).layout == layout for name in names}
    assert covered >= IN_BOTH_LAYOUTS
