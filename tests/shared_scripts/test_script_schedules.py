"""Seeded fault schedules of shared scripts end well and in time. `__main__.py` plays further seeds."""

from __future__ import annotations

from pathlib import Path

import pytest

from shared_scripts.schedules import draw_scripts, ingredients, play, problems

pytestmark = pytest.mark.system

COVERED = {
    1: {"first friend", "outer momentum", "cut", "sleep"},
    18: {"exact count", "first friend", "pause", "power-cut", "trial"},
    21: {"evaluation", "hang", "streamed deltas"},  # the script hangs while the others end their epoch
    27: {"hang", "partition", "relaunch", "slow path"},
    6095: {"trial", "outer momentum"},  # a script that is 50 times as slow gets rows before its speed is known
    13092: {"slow path", "streamed deltas"},  # the models are averaged while a spare is 60 steps behind
    14012: {"hang", "trial"},  # friends go ahead during the host's first step, before its speed is known
}
"""Seed → what it is played for."""
FURTHER = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(100) if seed not in COVERED]


@pytest.mark.parametrize("seed", [*COVERED, *FURTHER])
def test_a_schedule_ends_well(tmp_path: Path, seed: int) -> None:
    schedule = draw_scripts(seed)
    group = play(schedule, tmp_path)
    assert problems(schedule, group) == [], str(schedule)
    assert COVERED.get(seed, set()) <= ingredients(schedule, group)


def test_the_checks_notice_a_lost_step_and_unequal_results(tmp_path: Path) -> None:
    seed = next(seed for seed, covered in COVERED.items() if "exact count" in covered)
    schedule = draw_scripts(seed)
    group = play(schedule, tmp_path)
    for result in group.results.values():
        result -= 1
    group.results[schedule.base.anchor] -= 1
    assert [problem.partition(":")[0] for problem in problems(schedule, group)][-2:] == ["model", "steps"]
