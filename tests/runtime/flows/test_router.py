"""The decentralised protocol against a central min-cost flow, on random networks, through losses and arrivals."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

import pytest

from runtime.flows.storms import Storm, central
from shoal.runtime.flows import Flow
from soak import some


def check(storm: Storm, flows: list[Flow]) -> None:
    """Every flow visits each stage once and returns to its data node; nobody is over its capacity; none is missing."""
    for flow in flows:
        assert len(flow) == storm.last + 1 and flow[0] == flow[-1], storm
        for way in pairwise((peer, stage) for stage, peer in enumerate(flow)):
            assert set(way) <= storm.routers.keys(), storm
    load = Counter((peer, stage) for flow in flows for stage, peer in enumerate(flow))
    assert all(count <= storm.capacity[place] for place, count in load.items()), storm
    assert len(flows) == central(storm).count, storm


@pytest.mark.parametrize("first", range(0, 3000, 500))
def test_as_many_flows_as_there_can_be_whoever_dies_or_comes(first: int) -> None:
    for seed in some(range(first, first + 500), 3):
        storm = Storm(seed, die=seed % 4, come=seed // 4 % 3, wired=seed % 8 == 0)
        check(storm, storm.run())


@pytest.mark.system
def test_the_largest_cost_is_near_that_of_the_central_optimum() -> None:
    """With one data node, so that the oracle may not end flows at another one. Measured over 60 networks: 1.4 % more
    for the dearest flow and 2.3 % in all."""
    more, sums = [], []
    for seed in some(range(200), 6):
        storm = Storm(seed, data=1, turns=120)
        flows, best = storm.run(), central(storm)
        check(storm, flows)
        sums.append(sum(storm.price(flow) for flow in flows) / best.total)
        more.append(max(storm.price(flow) for flow in flows) / best.largest)
    assert all(ratio > 1.0 - 1e-6 for ratio in sums)
    assert sum(more) / len(more) < 1.06 and sum(sums) / len(sums) < 1.06


def test_a_seed_repeats_to_the_bit() -> None:
    one, two = (Storm(7, die=2, come=2) for _ in range(2))
    assert one.run() == two.run()
