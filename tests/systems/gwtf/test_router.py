"""The decentralised protocol against a central min-cost flow, on random networks, through losses and arrivals."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

import pytest

from shoal.systems.gwtf import router
from shoal.systems.gwtf.network import Flow
from soak import some
from systems.gwtf.storms import Storm, central


def check(storm: Storm, flows: list[Flow]) -> None:
    """Every flow visits each stage once and returns to its data node; nobody is over its capacity; none is missing."""
    for flow in flows:
        assert len(flow) == storm.last + 1 and flow[0] == flow[-1], storm
        for edge in pairwise((peer, stage) for stage, peer in enumerate(flow)):
            assert set(edge) <= storm.routers.keys(), storm
    load = Counter((peer, stage) for flow in flows for stage, peer in enumerate(flow))
    assert all(count <= storm.capacity[place] for place, count in load.items()), storm
    assert len(flows) == central(storm).count, storm


@pytest.mark.parametrize("first", range(0, 3000, 500))
def test_the_flow_is_maximal_after_failures_and_joins(first: int) -> None:
    for seed in some(range(first, first + 500), 3):
        storm = Storm(seed, die=seed % 4, come=seed // 4 % 3, wired=seed % 8 == 0)
        check(storm, storm.run())


@pytest.mark.system
@pytest.mark.parametrize(("crowding", "bound"), [(0.0, 1.03), (router.CROWDED, 1.06)])
def test_the_largest_cost_is_near_that_of_the_central_optimum(
    monkeypatch: pytest.MonkeyPatch, crowding: float, bound: float
) -> None:
    """With one data node, so that the oracle may not end flows at another one. The dearest flows are compared at the
    prices that the routers minimise, which include crowding."""
    monkeypatch.setattr(router, "CROWDED", crowding)
    largest_ratios = []
    total_ratios = []
    for seed in some(range(200), 6):
        storm = Storm(seed, data=1, turns=120)
        flows = storm.run()
        best = central(storm)
        check(storm, flows)
        total_ratios.append(sum(storm.price(flow) for flow in flows) / best.total)
        largest = max(storm.crowded_prices(flows, crowding))
        largest_ratios.append(largest / max(storm.crowded_prices(best.flows, crowding)))
    assert all(ratio > 1.0 - 1e-6 for ratio in total_ratios)
    assert sum(largest_ratios) / len(largest_ratios) < bound
    assert sum(total_ratios) / len(total_ratios) < bound


def test_the_same_seed_gives_the_same_flows() -> None:
    one, two = (Storm(7, die=2, come=2) for _ in range(2))
    assert one.run() == two.run()
