"""The planners that look at one thing only, and the one that does what it is told."""

from __future__ import annotations

from itertools import combinations, pairwise
from random import Random
from typing import Any

import pytest

from planners.graphs import chain, cluster, random_chain, random_cluster
from shoal.errors import UserError
from shoal.planners import Draft, Estimator, Problem
from shoal.planners.equal_compute import equal_compute
from shoal.planners.even import even
from shoal.planners.manual import Options, manual
from shoal.utils import registry
from shoal.utils.registry import NoOptions


def sizes(draft: Draft) -> list[int]:
    ((_, stages),) = draft.routes
    return [len(stage.layers) for stage in stages]


def planned(planner: Any, graph: Any, where: Any, options: Any = None, **other: Any) -> Draft:
    made = Problem(graph=graph, cluster=where, **{"batch": 8, "micro": 2, **other})
    return planner(made, NoOptions() if options is None else options, Estimator(made))


@pytest.mark.parametrize("planner", [even, equal_compute])
@pytest.mark.parametrize("devices", range(1, 5))
@pytest.mark.parametrize("layers", range(1, 14))
def test_no_layer_is_lost_or_computed_twice(planner: Any, layers: int, devices: int) -> None:
    draft = planned(planner, chain([1.0] * layers), cluster([1.0] * devices))
    ((share, stages),) = draft.routes
    assert [k for stage in stages for k in stage.layers] == list(range(layers))
    assert len(stages) == min(layers, devices) and share == 8
    assert max(sizes(draft)) - min(sizes(draft)) <= 1


def test_the_remainder_is_spread() -> None:
    assert sizes(planned(even, chain([1.0] * 30), cluster([1.0] * 4))) == [8, 8, 7, 7]


@pytest.mark.parametrize("planner", [even, equal_compute])
def test_of_more_devices_than_layers_the_slowest_are_left_out(planner: Any) -> None:
    ((_, stages),) = planned(planner, chain([1.0] * 2), cluster([3.0, 1.0, 2.0])).routes
    assert [stage.device for stage in stages] == ["d00", "d02"]


def test_a_heavy_head_and_a_light_embedding() -> None:
    """An embedding of 0.5 s, eight blocks of 1 s and a head of 3 s: blocks 3/4/1, and no stage over 4 s."""
    graph = chain([0.5, *[1.0] * 8, 3.0], [0.0] * 10)
    balanced = planned(equal_compute, graph, cluster([1.0] * 3), batch=1, micro=1)
    assert sizes(balanced) == [1 + 3, 4, 1 + 1]
    made = Problem(graph=graph, cluster=cluster([1.0] * 3), batch=1, micro=1)
    assert max(Estimator(made)(balanced).compute_s.values()) == 4.0


@pytest.mark.parametrize("seed", range(20))
def test_equal_compute_is_the_best_of_all_contiguous_cuts(seed: int) -> None:
    random = Random(seed)
    count, layers = random.randint(1, 4), random.randint(4, 9)
    graph, where = random_chain(random, layers), random_cluster(random, count)

    def busiest(cuts: tuple[int, ...]) -> float:
        spans = zip(where.devices, pairwise((0, *cuts, layers)), strict=True)
        return max(sum(layer.flops for layer in graph.layers[i:j]) / device.flops for device, (i, j) in spans)

    ((_, stages),) = planned(equal_compute, graph, where).routes
    found = tuple(stage.layers[0] for stage in stages[1:])
    assert busiest(found) == pytest.approx(min(busiest(cuts) for cuts in combinations(range(1, layers), count - 1)))


@pytest.mark.parametrize("planner", [even, equal_compute])
def test_what_does_not_fit_is_refused(planner: Any) -> None:
    with pytest.raises(UserError, match=r"device 'd01' would hold 1\.\d+ kB|device 'd01' would hold") as caught:
        planned(planner, chain([1.0] * 4, parameters=50), cluster([1.0] * 2, memory=[10_000.0, 1000.0]))
    assert "fewer layers" in caught.value.hint


def test_manual_does_what_it_is_told() -> None:
    options = Options(devices=("d01", "d00", "d01"), cuts=("layer02", "layer03"))
    ((_, stages),) = planned(manual, chain([1.0] * 5), cluster([1.0] * 2), options).routes
    assert [(stage.device, stage.layers) for stage in stages] == [("d01", (0, 1)), ("d00", (2,)), ("d01", (3, 4))]


@pytest.mark.parametrize(
    ("devices", "cuts", "problem", "hint"),
    [
        (("d00", "d01"), ("layer9",), "no such layer", "did you mean 'layer"),
        (("d00", "d1"), ("layer01",), "no such device", "did you mean 'd01'"),
        (("d00", "d01"), (), "2 devices", "name a device for every stage"),
        (("d00", "d01"), ("layer00",), "the model begins with it", "in the order of the layers"),
        (("d00", "d01", "d00"), ("layer03", "layer02"), "it is not after 'layer03'", "in the order of the layers"),
    ],
)
def test_what_cannot_be_meant(devices: tuple[str, ...], cuts: tuple[str, ...], problem: str, hint: str) -> None:
    with pytest.raises(UserError) as caught:
        planned(manual, chain([1.0] * 5), cluster([1.0] * 2), Options(devices=devices, cuts=cuts))
    assert problem in caught.value.problem and hint in caught.value.hint
    assert caught.value.key in ("plan.cuts", "plan.devices")


def test_planners_are_found_by_name() -> None:
    assert {"even", "equal-compute", "manual", "op-fence"} <= set(registry.names("planners"))
    assert registry.strategy("planners", "equal-compute") is equal_compute
