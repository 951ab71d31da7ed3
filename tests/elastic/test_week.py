"""A miniature of ``benchmarks/week.py``: three members come and go for some hours, and for a while nobody is there."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from elastic import crowds
from elastic.weeks.accounts import Note, Stretch, Use, computing_share, losses
from elastic.weeks.playing import Club, play
from elastic.weeks.visits import HOUR_S, Parting, Visit
from shoal.runtime.loop.settings import Timed

pytestmark = pytest.mark.system

HOST, FIRST, SECOND = crowds.Crowd(members=3).peers
HOURS = (
    (HOST, 0.0, 0.5, Parting.CTRL_C),
    (FIRST, 0.2, 1.5, Parting.CRASH),
    (SECOND, 0.7, 1.2, Parting.SLEEP),
    (HOST, 2.0, 9.0, Parting.CTRL_C),  # with a model that lacks an hour, of which it has not heard
    (FIRST, 2.5, 9.0, Parting.CTRL_C),
    (SECOND, 3.0, 9.0, Parting.CTRL_C),
)


def club_of(time_s: float, steps: int, hours: Sequence[tuple[str, float, float, Parting]] = HOURS) -> Club:
    crowd = crowds.Crowd(members=3, settings=(f"run.steps={steps}", "run.log_every=1"))  # as in a pretraining
    job = crowds.job_of(crowd)
    return Club(
        job=job,
        timed=Timed(seconds=time_s, planned=steps, most=10 * steps),
        cluster=crowds.cluster_of(crowd, crowd.members),
        plans=dict.fromkeys(crowd.peers, crowds.plan_of(job)),
        visits=[Visit(peer, start * HOUR_S, stop * HOUR_S, parting) for peer, start, stop, parting in hours],
        starting_s=10.0,
        saving_s=1.0,
        cpu_clock=lambda: 0.0,
    )


def test_a_club_keeps_to_its_time_although_an_hour_with_nobody_costs_it_steps(tmp_path: Path) -> None:
    club = club_of(3 * HOUR_S, 2000)
    played = play(club, tmp_path)
    assert not played.errors
    assert played.training_s == pytest.approx(club.timed.seconds, rel=0.1)
    assert computing_share(played.total, with_standby=True) > 0.85
    assert played.losses and all(loss.note is not None for loss in played.losses)
    assert played.kept_passes_s < 0.95 * played.total[Use.PASSES]


def test_a_member_whose_branch_is_discarded_is_told_of_the_steps_after_its_last_checkpoint(tmp_path: Path) -> None:
    hours = (
        (HOST, 0.0, 0.1, Parting.CTRL_C),
        (FIRST, 0.05, 0.3, Parting.CRASH),
        (HOST, 0.4, 1.0, Parting.CTRL_C),
        (FIRST, 0.9, 1.0, Parting.CTRL_C),
    )
    (loss,) = play(club_of(9 * HOUR_S, 4000, hours), tmp_path).losses
    assert loss.note is not None and loss.note.peer == FIRST


def test_skipping_steady_steps_changes_neither_the_end_nor_the_share_of_computing(tmp_path: Path) -> None:
    club = club_of(0.4 * HOUR_S, 260)
    skipped = play(club, tmp_path / "skipped")
    whole = play(replace(club, skips=False), tmp_path / "whole")
    assert skipped.simulated_s < whole.simulated_s / 2
    assert skipped.steps / skipped.ended_s == pytest.approx(whole.steps / whole.ended_s, rel=0.02)
    assert computing_share(skipped.total) == pytest.approx(computing_share(whole.total), abs=0.01)


def test_only_a_note_that_names_the_end_of_a_lost_branch_announces_it() -> None:
    first = Stretch(parent=None, start=0, stride=1, done={HOST: 100})
    lost = Stretch(parent=first, start=100, stride=1, done={FIRST: 150})
    final = Stretch(parent=first, start=80, stride=1, done={HOST: 200})
    early, right = (Note(0.0, HOST, f"the samples, up to step {step}, are discarded") for step in (120, 150))
    assert losses([first, lost, final], final, [early]) == [(80, 150, None)]
    assert losses([first, lost, final], final, [early, right]) == [(80, 150, right)]
