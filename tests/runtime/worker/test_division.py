"""Samples of unequal cost are divided so that workers finish together, and no sample is lost."""

from __future__ import annotations

from itertools import product
from random import Random

import pytest

from shoal.runtime.step.division import divide, pipeline_order


def finish(costs: list[float], parts: dict[str, list[int]], speeds: dict[str, float]) -> float:
    return max(sum(costs[k] for k in part) / speeds[worker] for worker, part in parts.items())


@pytest.mark.parametrize("seed", range(20))
def test_two_workers_get_the_best_of_all_divisions(seed: int) -> None:
    random = Random(seed)
    costs = [random.uniform(0.4, 2.0) for _ in range(8)]
    speeds = {"a": 1.0, "b": random.choice([1.0, 0.5, 0.3])}
    divisions = (
        {worker: [k for k, owner in enumerate(owners) if owner == worker] for worker in speeds}
        for owners in product(speeds, repeat=len(costs))
    )
    best = min(finish(costs, parts, speeds) for parts in divisions if all(parts.values()))
    assert finish(costs, divide(costs, speeds), speeds) == pytest.approx(best)


@pytest.mark.parametrize("seed", range(30))
def test_every_sample_has_one_worker_and_every_worker_a_sample(seed: int) -> None:
    random = Random(seed)
    costs = [random.lognormvariate(0, 1) for _ in range(random.randint(1, 40))]
    speeds = {f"w{n}": 10 ** random.uniform(-2, 0) for n in range(random.randint(1, 6))}
    parts = divide(costs, speeds)
    assert sorted(k for part in parts.values() for k in part) == list(range(len(costs)))
    assert sum(map(bool, parts.values())) == min(len(costs), len(speeds))


def test_many_samples_are_divided_within_a_percent_of_the_limit() -> None:
    random = Random(0)
    costs = [random.uniform(0.4, 2.0) for _ in range(200)]
    speeds = {"a": 1.0, "b": 0.5, "c": 2.0, "d": 0.7}
    assert finish(costs, divide(costs, speeds), speeds) < 1.01 * sum(costs) / sum(speeds.values())


def test_a_pipeline_begins_and_ends_with_its_shortest_micro_batches() -> None:
    assert pipeline_order([[1], [2], [3], [4], [5]]) == [[1], [3], [5], [4], [2]]
