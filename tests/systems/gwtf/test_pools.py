"""Pools of devices for the stages of a model."""

from __future__ import annotations

from random import Random

import pytest

from planners.graphs import chain, cluster
from shoal.errors import UserError
from shoal.planners import Draft, Estimator, Problem
from shoal.systems.gwtf.pools import Options, pools

pytestmark = pytest.mark.system


def planned(seconds: list[float], flops: list[float], *, stages: int | None = None, batch: int = 16) -> Draft:
    problem = Problem(graph=chain(seconds), cluster=cluster(flops), batch=batch, micro=2)
    return pools(problem, Options(stages=stages), Estimator(problem))


def members(draft: Draft) -> list[set[str]]:
    return [{stages[k].device for _, stages in draft.routes} for k in range(len(draft.routes[0][1]))]


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("seed", range(12))
def test_every_device_has_its_place_and_every_pool_somebody_to_spare(seed: int) -> None:
    random = Random(seed)
    flops = [random.choice([1.0, 2.0, 4.0]) for _ in range(random.randint(4, 12))]
    draft = planned([random.uniform(0.5, 2.0) for _ in range(random.randint(3, 12))], flops)
    data, *relays, last = members(draft)
    assert draft.flows and data == last
    assert sum(map(len, (data, *relays))) == len(set().union(data, *relays)) == len(flops)
    assert min(map(len, (data, *relays))) >= 2
    assert sum(share for share, _ in draft.routes) == 16


def test_a_heavy_stage_gets_the_fast_devices() -> None:
    """The data nodes' layers take 0.1 s on a device of speed 1, those between 4 s and 1 s."""
    draft = planned([0.05, 4.0, 1.0, 0.05], [4.0, 4.0, 1.0, 1.0, 1.0, 1.0], stages=2)
    assert members(draft)[1] == {"d00", "d01"}


def test_too_many_stages() -> None:
    with pytest.raises(
        UserError, match="2 layers between those of the data nodes, and 6 devices are too few for this many"
    ):
        planned([1.0] * 4, [1.0] * 6, stages=3)
