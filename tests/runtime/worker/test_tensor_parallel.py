"""Several devices that are one stage: they train as one process does, whatever the others' teams are."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from runtime.worker.exact import check_exact
from runtime.worker.pipelines import BASE
from shoal import cluster as clusters
from shoal.job import load
from shoal.planners import Draft, Stage
from soak import some

pytestmark = pytest.mark.system

FOUR_HEADS = (*BASE, "model.args={layers=2, width=16, heads=4}")
LAYERS = 7


def stages(*teams: str, cuts: tuple[int, ...] = ()) -> tuple[Stage, ...]:
    """Teams are the numbers of their workers: ``"021"``."""
    bounds = zip((0, *cuts), (*cuts, LAYERS), strict=True)
    return tuple(
        Stage(f"worker-{team[0]}", tuple(range(a, z)), tuple(f"worker-{n}" for n in team[1:]))
        for team, (a, z) in zip(teams, bounds, strict=True)
    )


UNLIKE = {
    "a team of three and a device alone": ((5, stages("012")), (2, stages("3"))),
    "pipelines with other cuts, degrees and parts of the batch": (
        (4, stages("01", "2", cuts=(3,))),
        (3, stages("3", "456", cuts=(4,))),
    ),
}


@pytest.mark.parametrize("case", UNLIKE)
def test_unlike_teams_train_as_one_process(job_file: Path, case: str) -> None:
    plan = check_exact(load(job_file, FOUR_HEADS), clusters.local(7), Draft(routes=UNLIKE[case], micro=2))
    assert plan.splits


@pytest.mark.parametrize("seed", some(range(40), 1))
def test_any_teams_train_as_one_process(job_file: Path, seed: int) -> None:
    """Random pipelines of random teams, schedules, devices' speeds and shares of the batch."""
    rng = Random(seed)
    speeds = clusters.local(8)
    devices = tuple(replace(d, flops=d.flops * rng.choice((1, 2, 5))) for d in speeds.devices)
    free = [str(n) for n in range(8)]
    routes = []
    rng.shuffle(free)
    for _ in range(rng.randint(1, 3)):
        depth = rng.randint(1, min(3, len(free)))
        teams = ["".join(free.pop() for _ in range(rng.randint(1, max(1, len(free) // 3)))) for _ in range(depth)]
        routes.append(stages(*teams, cuts=tuple(sorted(rng.sample(range(1, LAYERS), depth - 1)))))
        if len(free) < 3:
            break
    schedule = rng.choice(("1f1b", "gpipe", "zero-bubble", "interleaved", "ministages"))
    shares = [1 + (n == 0) * (7 - len(routes)) for n in range(len(routes))]
    job = load(
        job_file, (*FOUR_HEADS, f'plan.schedule="{schedule}"', f"plan.recompute={str(rng.random() < 0.3).lower()}")
    )
    draft = Draft(routes=tuple(zip(shares, routes, strict=True)), micro=2)
    check_exact(job, replace(speeds, devices=devices), draft)
