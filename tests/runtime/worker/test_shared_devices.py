"""Routes that share devices: they train as one process does, whoever takes which micro-batch."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from runtime.worker.exact import check_exact, plan_of
from runtime.worker.pipelines import BASE, route
from runtime.worker.test_other_plan import SETS, copied, losses
from shoal import cluster as clusters
from shoal.job import load
from shoal.planners import Draft
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import judge, rehearse
from soak import some

pytestmark = pytest.mark.system

LAYERS = 7
SHARED = {
    "two devices take turns before one": [([0, 2], 4), ([1, 2], 3)],
    "a tied embedding between groups": [([0, 2], 3), ([0, 3], 1), ([1, 3], 3)],
    "in turns": [([0, 2, 0, 2], 3), ([0, 3, 0, 3], 1), ([1, 3, 1, 3], 3)],
}


def drafted(routes: list[tuple[list[int], int]], cuts: list[int], micro: int = 2) -> Draft:
    return Draft(routes=tuple(route(share, devices, cuts, LAYERS) for devices, share in routes), micro=micro)


@pytest.mark.parametrize("case", SHARED)
def test_routes_that_share_devices_train_like_one_process(job_file: Path, case: str) -> None:
    routes = SHARED[case]
    plan = check_exact(
        load(job_file, (*BASE, 'plan.schedule="ministages"')),
        clusters.local(4),
        drafted(routes, [3] if len(routes[0][0]) == 2 else [2, 3, 5]),
    )
    assert plan.shared


@pytest.mark.parametrize("seed", some(range(40), 2))
def test_any_groups_in_any_schedule_train_like_one_process(job_file: Path, seed: int) -> None:
    """Random groups of devices, each of which holds one to three stages, and random ways through them."""
    rng = Random(seed)
    free = list(range(8))
    rng.shuffle(free)
    groups = [[free.pop() for _ in range(rng.randint(1, 3))] for _ in range(rng.randint(1, 2))]
    turns = rng.randint(1, 3)
    cuts = sorted(rng.sample(range(1, LAYERS), len(groups) * turns - 1))
    count = rng.randint(2, 4)
    ways = [[rng.choice(group) for group in groups] * turns for _ in range(count)]
    ends = [0, *sorted(rng.sample(range(1, 7), count - 1)), 7]
    shares = [b - a for a, b in pairwise(ends)]
    schedule = rng.choice(("1f1b", "gpipe", "zero-bubble", "interleaved", "ministages"))
    job = load(job_file, (*BASE, f'plan.schedule="{schedule}"', f"plan.recompute={str(rng.random() < 0.3).lower()}"))
    check_exact(job, clusters.local(8), drafted(list(zip(ways, shares, strict=True)), cuts))


SCHEDULES = ("1f1b", "gpipe", "zero-bubble", "interleaved", "ministages")


@pytest.mark.parametrize("seed", some(range(60), 5))
def test_any_device_at_any_stage_trains_like_one_process(job_file: Path, seed: int) -> None:
    """So a device has other samples at each of its stages, and shares each with other devices."""
    rng = Random(seed)
    cuts, ends = (sorted(rng.sample(range(1, 7), rng.randint(1, 3))) for _ in range(2))
    routes = [([rng.randrange(4) for _ in range(len(cuts) + 1)], b - a) for a, b in pairwise([0, *ends, 7])]
    sets = (f'plan.schedule="{SCHEDULES[seed % 5]}"', f"mixing.name={rng.choice(('all-reduce', 'zero'))}")
    check_exact(load(job_file, (*BASE, *sets)), clusters.local(4), drafted(routes, cuts))


def test_a_device_that_finishes_early_does_not_wait_for_other_losses(job_file: Path) -> None:
    """Under 1F1B the first device goes on only when the third has sent its one gradient back."""
    job = load(job_file, (*BASE, "batch={size=12, micro=1}", 'plan.schedule="1f1b"'))
    check_exact(job, clusters.local(4), drafted([([0, 1, 3], 11), ([0, 2, 3], 1)], [2, 4], micro=1))


def test_a_whole_run_is_evaluated_and_resumes_from_its_checkpoint(job_file: Path, tmp_path: Path) -> None:
    """No route has all stages of its devices."""
    sets = (*BASE, *SETS, "run.sample=4")
    cluster = clusters.local(2)
    expected = copied(job_file, tmp_path / "alone", (*sets, "run.steps=4"), 1, resume=False)
    reports = list[Report]()
    folder = RunFolder(tmp_path / "run").make()
    for steps in (2, 4):
        job = load(job_file, (*sets, f"run.steps={steps}"))
        plan = plan_of(job, cluster, drafted([([0, 0, 1], 4), ([1, 0, 1], 2)], [3, 4]))
        rehearse(job, cluster, plan, folder=folder, resume=steps > 2, tell=reports.append).or_raise()
    assert losses(reports) == pytest.approx(losses(expected), abs=1e-9) and len(losses(reports)) == 4


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_the_estimate_matches_the_simulation(job_file: Path, schedule: str) -> None:
    cluster = clusters.parse(
        'defaults.within_island = { latency = "1 ms", bandwidth = "100 Mbps" }\n'
        'device = [{ name = "worker", count = 4, speed = "0.001 GFLOP/s", memory = "1 GiB" }]'
    )
    job = load(job_file, (*BASE, f'plan.schedule="{schedule}"'))
    plan = plan_of(job, cluster, drafted([([0, 0, 3], 3), ([1, 0, 3], 2), ([2, 1, 2], 2)], [3, 4]))
    assert plan.prediction.step_s == pytest.approx(judge(job, cluster, plan).prediction.step_s, rel=0.02)
