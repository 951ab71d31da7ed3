"""Blocks that are found: the best ones of small models, by trying them all, and what is never lost by them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations, pairwise
from pathlib import Path
from random import Random

import pytest

from analysis.predict import made
from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict import settle
from shoal.analysis.predict.buckets._groups import Groups
from shoal.analysis.predict.buckets._sums import Sums, groupings
from shoal.analysis.predict.buckets.find import USUAL, with_bucket
from shoal.analysis.predict.choices import Choice, plan_of
from shoal.analysis.predict.formula import REDUCES
from shoal.analysis.predict.step import step_time
from shoal.job import Job
from shoal.planners import planning
from soak import some

pytestmark = pytest.mark.system


def free(ready: Sequence[float], seconds: Sequence[float], begins: Sequence[int]) -> float:
    """When a line has carried all groups, one after another."""
    now = 0.0
    for begin, end in pairwise((*begins, len(ready))):
        now = max(now, ready[end - 1]) + sum(seconds[begin:end])
    return now


@pytest.mark.parametrize("seed", some(range(40), 8))
def test_groupings_are_optimal_for_a_sequential_link(seed: int) -> None:
    random = Random(seed)
    m = random.randint(1, 9)
    ready = sorted(random.uniform(0, 10) for _ in range(m))
    seconds = [random.choice([0.01, 0.5, 3.0]) * random.random() for _ in range(m)]
    optimal = groupings(ready, seconds, most=m + 3)
    assert [len(begins) for begins in optimal] == list(range(1, m + 1))
    for count, begins in enumerate(optimal, start=1):
        all_ = [(0, *rest) for rest in combinations(range(1, m), count - 1)]
        assert begins in all_
        assert free(ready, seconds, begins) == pytest.approx(min(free(ready, seconds, each) for each in all_))


@pytest.mark.parametrize(("mixing", "seed"), some([(mixing, k) for mixing in REDUCES for k in range(24)], 6))
def test_the_search_finds_the_best_of_all_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mixing: str, seed: int
) -> None:
    """Of 128 groupings it looks at 40, beside those that it begins with."""
    monkeypatch.setattr("shoal.analysis.predict.buckets._sums.TRIES", 40)
    random = Random(seed)
    on = made.cluster(("lan", "regions", "one slow link")[seed % 3], random.randint(2, 6), seed)
    sizes = [random.choice([2_000, 50_000, 400_000]) for _ in range(8)]
    base = made.plan(on, sizes, flops=random.choice([1e8, 1e9, 1e10]), batch=24)
    job = Choice(mixing=mixing).job(made.job(tmp_path))
    plan = plan_of(job, on, base, Choice(mixing=mixing))
    groups = Groups(plan)
    sums = Sums(job, on, plan, groups)
    every = [frozenset(begins) for k in range(8) for begins in combinations(range(1, 8), k)]
    best = min(sums.estimated(groups.sizes(begins)) for begins in every)
    assert sums.estimated(sums.searched([USUAL])) == pytest.approx(best, rel=1e-9)


GPT = """
name = "small"
[model]
args = { layers = 3, width = 32, heads = 2, vocab = 256 }
[data]
source = "files"
files = ["text.txt"]
sequence = 16
[batch]
size = 8
"""
FAR = """
defaults.within_island = { latency = "0.5 ms", bandwidth = "1 Gbps" }
defaults.between_islands = { latency = "5 ms", bandwidth = "50 Mbps" }
island = [{ name = "A" }, { name = "B" }]
device = [{ name = "a", island = "A", count = 2, speed = "1 GFLOP/s", memory = "1 GiB" },
          { name = "b", island = "B", speed = "1 GFLOP/s", memory = "1 GiB" }]
""".replace("\n          ", " ")


def gpt(folder: Path, *overrides: str) -> Job:
    (folder / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (folder / "job.toml").write_text(GPT)
    return jobs.load(folder / "job.toml", overrides)


@pytest.mark.parametrize(
    ("setting", "shares"),
    [
        ('mixing.group=[{parameters="blocks.1.*", name="none"}]', (0.0, 0.2, 0.6, 1.0)),
        pytest.param('plan.name="even"', (0.4,), marks=pytest.mark.slow),
    ],
)
def test_the_planner_builds_the_buckets_that_the_search_evaluated(
    tmp_path: Path, setting: str, shares: Sequence[float]
) -> None:
    """Kinds of parameters that are never together share one list of sizes."""
    job = gpt(tmp_path, setting, "model.args.layers=2")
    on = clusters.parse(FAR)
    random = Random(3)
    plan = planning.plan(with_bucket(job, 1), on)
    groups = Groups(plan)
    assert sum(map(len, groups.lines)) == len(plan.blocks)
    free = {place for line in groups.lines for place in line[1:]}
    for share in shares:
        begins = frozenset(place for place in free if random.random() < share)
        sizes = groups.sizes(begins)
        assert groups.begins(sizes) == begins
        planned = planning.plan(with_bucket(job, sizes), on)
        again = planning.with_blocks(job, on, plan, groups.blocks(sizes))
        assert replace(again, prediction=None) == replace(planned, prediction=None)
        assert len(planned.blocks) == len(sizes)


@pytest.mark.parametrize("mixing", some(["all-reduce", "far-all-reduce", "gossip"], 2))
def test_searched_buckets_are_no_slower_than_the_default_size(tmp_path: Path, mixing: str) -> None:
    ring = ', topology="ring"' if mixing == "gossip" else ""
    job = gpt(tmp_path, f'mixing={{name="{mixing}", bucket="auto"{ring}}}')
    on = clusters.parse(FAR)
    settled = settle(job, on)
    assert settled.mixing.bucket != "auto"
    usual, best = (
        step_time(each, on, planning.plan(each, on), "rehearsal").step_s for each in (with_bucket(job, USUAL), settled)
    )
    assert best <= usual
    if mixing == "all-reduce":
        assert settle(job, on) == settled, "every host finds the same"
        assert isinstance(settled.mixing.bucket, list) and best < 0.95 * usual
