"""TAG: its tree search and its choice of factors, beside all choices that there are."""

from __future__ import annotations

from dataclasses import replace
from itertools import compress, product
from random import Random

import numpy as np
import pytest

from planners.graphs import chain, cluster, random_chain, random_cluster
from shoal.core.graph.opgraph import LinearMap
from shoal.planners import Draft, Estimator, Problem, Stage
from shoal.planners.costs.factors import with_factors, worth
from shoal.systems.tag.tag import Options, Tree, explore, tag
from soak import some

pytestmark = pytest.mark.system


@pytest.mark.quick
def test_every_node_of_a_small_tree_is_evaluated_once() -> None:
    seen = []
    explore(3, lambda _: np.full(3, 1 / 3), lambda decided: seen.append(decided) or 0.0, 1000)
    assert sorted(seen) == sorted(each for depth in (1, 2, 3) for each in product(range(3), repeat=depth))


@pytest.mark.parametrize("seed", range(5))
def test_the_search_prefers_branches_with_high_values(seed: int) -> None:
    """One leaf of 100,000."""
    best = tuple(Random(seed).choices(range(10), k=5))

    def value(decided) -> float:
        return sum(0.2 if a == b else -0.2 for a, b in zip(decided, best, strict=False))

    assert best in explore(5, lambda _: np.full(10, 0.1), value, 300)


@pytest.mark.parametrize("seed", some(range(30), 4))
def test_three_groups_on_two_machines_are_placed_at_their_best(seed: int) -> None:
    random = Random(seed)
    problem = Problem(graph=random_chain(random, 6), cluster=random_cluster(random, 2), batch=8, micro=2)
    tree = Tree(problem, Options(groups=3))
    score = Estimator(problem)
    least = min(tree.pooling.cost(tree.pooled(each))[1] for each in product(range(len(tree.actions)), repeat=3))
    assert score(tag(problem, Options(groups=3), score)).step_s <= least


def test_the_learned_prior_finds_better_placements_in_few_playouts() -> None:
    """These problems are of another kind than those that it was trained on."""
    steps = {"learned": 0.0, "uniform": 0.0}
    for seed in range(12):
        random = Random(seed)
        problem = Problem(graph=random_chain(random, 8), cluster=random_cluster(random, 4), batch=8, micro=2)
        for name in steps:
            tree = Tree(problem, Options(prior=name))
            assert tree.prior(()).sum() == pytest.approx(1.0, abs=1e-4)
            explored = explore(len(tree.groups), tree.prior, tree.value, 5)
            steps[name] += np.log(min(tree.pooling.cost(tree.pooled(each)) for each in explored)[1])
    assert steps["learned"] < steps["uniform"]


@pytest.mark.parametrize("memory", [1.5e6, 2.5e6, 4e6])
def test_skipping_candidates_that_are_too_large_keeps_the_ranking(memory: float) -> None:
    graph = chain([1e8] * 6, parameters=40_000, saved=1e4)  # 3.84 MB of state
    where = cluster([1e9, 2e9, 3e9], memory=[memory, memory, 1e6])
    tree = Tree(Problem(graph=graph, cluster=where, batch=4, micro=2), Options(groups=2))
    pooling = tree.pooling
    every = [tree.pooled(each) for each in product(range(len(tree.actions)), repeat=2)]
    leading = pooling.leading(every, 3)
    skipped = [each for each in every if pooling.too_large(each)]
    assert skipped and all(pooling.cost(each)[0] > 0 for each in skipped)
    assert leading == sorted(every, key=pooling.cost)[:3]


@pytest.mark.parametrize("seed", some(range(200), 20))
def test_the_minimum_cut_is_the_best_choice(seed: int) -> None:
    random = Random(seed)
    gains, costs = ({n: random.uniform(0, most) for n in range(count)} for count, most in ((9, 1), (6, 1.7)))
    needs = {n: random.sample(range(6), random.randint(1, 2)) for n in gains}

    def left(taken) -> float:
        return sum(gains[n] for n in taken) - sum(costs[k] for k in {k for n in taken for k in needs[n]})

    best = max(left([*compress(gains, flags)]) for flags in product((0, 1), repeat=9))
    assert left(worth(gains, costs, needs)) == pytest.approx(best, abs=1e-9)


@pytest.mark.parametrize(("batch", "chosen"), [(80, "abc"), (120, "ab"), (140, "")])
def test_maps_that_share_an_input_are_worth_it_for_longer(batch: int, chosen: str) -> None:
    """Of 100 × 100 the factors are smaller below 100 samples; of two with one input below 133."""
    sizes = {"layer": 0, "rows": 1, "inputs": 100, "outputs": 100, "item_bytes": 4}
    linear = tuple(LinearMap(op=name, weight=name, reads=reads, **sizes) for name, reads in ("ax", "bx", "cy"))
    graph = chain([1.0, 1.0], parameters=[30_000, 0])
    where = cluster([1e15] * 2, inside=1e6)
    score = Estimator(Problem(graph=graph, cluster=where, batch=batch, micro=10, linear=linear))
    draft = Draft(routes=tuple((batch // 2, (Stage(name, (0, 1)),)) for name in where.peers), micro=10)
    factored = with_factors(score, draft)
    assert "".join(one.op for one in factored.factors) == chosen
    others = (replace(draft, factors=tuple(compress(linear, flags))) for flags in product((0, 1), repeat=3))
    assert score(factored).step_s == min(score(each).step_s for each in others)
