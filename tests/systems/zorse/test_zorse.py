"""Zorse: groups by minimum cuts, samples by speed, and their ways from one group to the next."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import combinations, product
from random import Random

import pytest

from shoal.errors import UserError
from shoal.planners import Draft, Estimator, Problem
from shoal.planners._protocol import Sharded
from shoal.systems.shared.pooled_stages import ways
from shoal.systems.zorse.zorse import Options, split, zorse
from soak import some
from systems.hexiscale.test_hexiscale import boxes, problem

pytestmark = pytest.mark.system


def planned(made: Problem, **options: int) -> Draft:
    return zorse(made, Options(**options), Estimator(made))


def samples(draft: Draft) -> list[Counter[str]]:
    """Of each device, stage by stage."""
    stages = range(len(draft.routes[0][1]))
    return [Counter(own[k].device for share, own in draft.routes for _ in range(share)) for k in stages]


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("seed", some(range(30), 4))
def test_what_is_cut_is_within_its_bound_of_the_least(seed: int) -> None:
    random = Random(seed)
    weights = {pair: 10 ** random.uniform(0, 2) for pair in combinations(range(7), 2)}

    def cut(part_of) -> float:
        return sum(weight for (a, b), weight in weights.items() if part_of[a] != part_of[b])

    found = list(split(7, lambda *pair: weights[pair]))
    assert [len(parts) for parts in found] == [*range(1, 8)]
    for k in (2, 3, 4):
        least = min(cut((0, *rest)) for rest in product(range(k), repeat=6) if len({0, *rest}) == k)
        assert cut({n: part for part in found[k - 1] for n in part}) <= (2 - 2 / k) * least * (1 + 1e-12)


@pytest.mark.parametrize("seed", range(10))
def test_every_sample_has_one_way_and_stays_where_it_can(seed: int) -> None:
    random, where = Random(seed), boxes((3, 10, 8), (2, 10, 8))
    shares = [Counter(random.choices(random.sample(where.peers, random.randint(2, 5)), k=40)) for _ in range(4)]
    found = ways(where, shares)
    for at, wanted in enumerate(shares):
        assert Counter(way[at] for way, count in found.items() for _ in range(count)) == wanted
        if at:
            assert sum(n for way, n in found.items() if way[at] == way[at - 1]) == (wanted & shares[at - 1]).total()


def test_no_gradient_crosses_the_slow_link() -> None:
    found = samples(planned(problem(boxes((2, 1, 8), (3, 1, 8), between="2 Gbps"), batch=24), groups=2))
    assert {tuple(sorted(stage.values())) for stage in found} == {(12, 12), (8, 8, 8)}
    assert all(len({name.partition("-")[0] for name in stage}) == 1 for stage in found)


def test_inside_a_group_samples_go_by_speed() -> None:
    made = problem(boxes((1, 3, 8), (1, 1, 8), between="900 Gbps"))
    assert samples(planned(made, groups=1)) == [{"card0": 12, "card1": 4}]


def test_groups_hold_ministages_in_turns() -> None:
    draft = planned(problem(boxes((2, 10, 8), (3, 10, 8))), groups=2, ministages=3)
    assert draft.schedule == "ministages" and samples(draft) == samples(draft)[:2] * 3


def test_state_that_is_shared_out_lets_a_group_hold_more() -> None:
    made = replace(problem(boxes((8, 10, 2)), blocks=11), recompute=True)
    with pytest.raises(UserError, match="would hold"):
        planned(made, groups=1)
    assert len(planned(replace(made, sharded=Sharded(2.0, 4e7)), groups=1).routes) == 8


@pytest.mark.parametrize("options", [{"groups": 4}, {"ministages": 100}])
def test_too_many_are_refused(options: dict[str, int]) -> None:
    with pytest.raises(UserError, match="too few for these options"):
        planned(problem(boxes((3, 10, 8))), **options)
