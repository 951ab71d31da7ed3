"""HiTopKComm against its equations: dense within islands, top-k with error feedback between them."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from mixing.harness import Array, D, Problem, Setting, adamw, lied_to, train
from mixing.test_gossip import assert_close, assert_same_bits
from shoal.core.state import Block
from shoal.core.world import Payload, Tag
from shoal.mixing.all_reduce import AllReduce
from shoal.simulation.virtual.faults import Leave
from shoal.systems.hitopkcomm.hi_top_k_comm import HiTopKComm, Options

pytestmark = pytest.mark.system

CODEC = "ms-top-k/0.1/same/64"


def setting(codec: str = CODEC, **more: Any) -> Setting:
    return Setting(**{"mixing": HiTopKComm, "options": Options(codec=codec), "topology": None, **more})


def expected(problem: Problem, size: int, ratio: float, steps: int) -> list[Array]:
    """SGD with one bucket per parameter, on plain arrays."""
    islands = [range(a, min(a + size, problem.n)) for a in range(0, problem.n, size)]
    x, residuals = problem.start(0), np.zeros((len(islands), D))
    xs = [x]
    for t in range(steps):
        total = np.zeros(D)
        for island, residual in zip(islands, residuals, strict=True):
            residual += sum(problem.gradient(t, i, x) for i in island)
            for bucket in np.split(np.arange(D), [6, 10]):
                width = -(-8 // size)  # buckets are padded to 8 elements
                for shard in np.split(bucket, range(width, len(bucket), width)):
                    kept = shard[np.argsort(-abs(residual[shard]))[: max(1, round(ratio * len(shard)))]]
                    total[kept] += residual[kept]
                    residual[kept] = 0.0
        xs.append(x := x - 0.1 * total / problem.n)
    return [np.stack([x] * problem.n) for x in xs]


@pytest.mark.quick_cases("4-2")
@pytest.mark.parametrize(("n", "size"), [(4, 2), (5, 3), (3, 1)])
def test_it_follows_its_equations_with_equal_replicas(n: int, size: int) -> None:
    problem = Problem(n, equal_start=True)
    xs = train(problem, setting(island_size=size, steps=3, buckets=3)).xs
    assert_close(xs, expected(problem, size, 0.1, 3), 1e-12)
    assert all((x == x[0]).all() for x in xs)


def test_the_workers_of_a_single_island_count_as_islands() -> None:
    problem = Problem(3, equal_start=True)
    assert_same_bits(
        train(problem, setting(island_size=3, steps=2)).xs, train(problem, setting(island_size=1, steps=2)).xs
    )


@pytest.mark.parametrize("codec", ["none", "zstd", "ms-top-k/1.0"])
def test_without_loss_it_clips_like_all_reduce_from_split_norms(monkeypatch: pytest.MonkeyPatch, codec: str) -> None:
    problem, more = Problem(7, equal_start=True), {"optimizer": adamw, "clip": 0.5, "weights": [1, 2, 0, 3, 1, 1, 2]}
    whole = train(problem, Setting(mixing=AllReduce, topology=None, steps=2, **more))
    monkeypatch.setattr(Block, "square_norm", None)
    assert_close(train(problem, setting(codec, island_size=4, steps=2, **more)).xs, whole.xs, 1e-12)


def test_only_one_element_per_shard_leaves_an_island() -> None:
    sent = Counter[str]()

    def count(tag: Tag, body: Payload) -> Payload:
        sent[str(tag.part[-1])] += body.nbytes
        return body

    train(Problem(6, equal_start=True), setting(mixing=lied_to(HiTopKComm, "p0000", count), island_size=2, steps=1))
    buckets, other_islands, value_and_index = 2, 2, 8 + 1
    assert sent["between"] == buckets * other_islands * value_and_index


def test_a_non_finite_step_is_skipped_and_spoils_no_residual() -> None:
    xs = train(Problem(4, equal_start=True, broken={2: 1}), setting(island_size=2, steps=4, buckets=1)).xs
    assert np.array_equal(xs[2], xs[3]) and np.isfinite(xs[-1]).all() and not np.array_equal(xs[3], xs[4])


def test_it_resumes_with_the_same_bits_and_survives_a_departure() -> None:
    problem, used = Problem(4, equal_start=True), setting(island_size=2, steps=5, buckets=1)
    saved = train(problem, replace(used, steps=3)).saved
    assert_same_bits(train(problem, replace(used, steps=2, first=3, resume=saved)).xs, train(problem, used).xs[3:])
    last = train(problem, replace(used, simulation={"faults": [Leave("p0001", 3)]})).xs[-1]
    assert len(last) == 3 and (last == last[0]).all()
