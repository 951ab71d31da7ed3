"""A run of a week keeps to its time without revising its steps at every dusk and dawn."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise

import pytest

from shoal.job import Job
from shoal.optim.schedules import learning_rate
from shoal.runtime.loop.settings import Order, Revision, RunPace, Timed

HOUR_S = 3600.0
WEEK_S = 168 * HOUR_S
PLANNED = 2000
JOB = Job().with_values({"schedule.name": "linear", "schedule.decay": 0.65, "schedule.warmup": 0, "run.steps": PLANNED})
Speed = Callable[[float], float]


def days_and_nights(mean: float, phase: float) -> Speed:
    """Hours of training → the speed as a multiple of the planned one. The evenings are nine times as fast."""
    return lambda hours: mean * (1 + 0.8 * math.sin(2 * math.pi * (hours / 24 + phase)))


def week(speed: Speed) -> tuple[Revision, int, list[float]]:
    """The last revision, the number of revisions, and the rate of each step."""
    revision = replace(Revision.of(JOB), timed=Timed(seconds=WEEK_S, planned=PLANNED, most=10 * PLANNED))
    changes = 0
    rates = list[float]()
    while (step := revision.pace.step) < revision.steps:
        rates.append(learning_rate(**dict(JOB.schedule), base=1.0, steps=revision.steps, bend=revision.bend)(step))
        revision = revision.trained_to(step + 1, WEEK_S / PLANNED / speed(revision.pace.seconds / HOUR_S))
        changes += revision.steps_in_time() != revision.steps
        revision = revision.ending_at(revision.steps_in_time(), JOB)
    return revision, changes, rates


@pytest.mark.parametrize(
    "speed",
    [
        *(days_and_nights(mean, phase) for mean in (0.85, 1.0, 2.0) for phase in (0.0, 0.5)),
        lambda hours: 0.3 if hours < 72 else 2.0,
        lambda hours: 2.0 if hours < 140 else 0.2,
    ],
)
def test_a_week_ends_in_time_after_few_revisions_and_its_rate_only_falls(speed: Speed) -> None:
    revision, changes, rates = week(speed)
    assert revision.pace.seconds == pytest.approx(WEEK_S, rel=0.06)
    assert changes <= 8
    assert all(later <= earlier for earlier, later in pairwise(rates))
    assert rates[-1] == pytest.approx(JOB.schedule.floor)


def test_too_few_members_take_longer_for_three_quarters_of_the_steps() -> None:
    revision, _, _ = week(days_and_nights(0.5, 0.0))
    assert revision.steps == 0.75 * PLANNED and revision.pace.seconds > 1.4 * WEEK_S


def test_steps_that_were_trained_before_the_run_was_timed_count_towards_its_time() -> None:
    order = Order(number=1, steps=PLANNED, timed=Timed(seconds=WEEK_S, planned=PLANNED, most=PLANNED))
    revision = replace(Revision.of(JOB), pace=RunPace(step=PLANNED // 4)).ordered(order, JOB)
    assert revision.pace.seconds == WEEK_S / 4
