"""Layers held by fractions of neighbours: who has how much of the work, and who talks to whom."""

from __future__ import annotations

from random import Random

import pytest

from planners.graphs import chain, cluster, with_regions
from shoal.errors import UserError
from shoal.planners import Draft, Estimator, Problem
from shoal.planners._assemble import routes_of
from shoal.planners.costs.split import over
from shoal.systems.fpdeep.fpdeep import Options, fpdeep

pytestmark = pytest.mark.system


def made(random: Random, devices: int, layers: int) -> Problem:
    graph = chain([random.uniform(1, 100) for _ in range(layers)], parameters=100)
    graph = with_regions(graph, {k: random.choice([8, 64, 1000]) for k in range(1, layers - 1)})
    speeds = [random.uniform(1, 5) for _ in range(devices)]
    return Problem(graph=graph, cluster=cluster(speeds), batch=8, micro=2)


def planned(problem: Problem, **options: object) -> Draft:
    return fpdeep(problem, Options.model_validate(options), Estimator(problem))


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("seed", range(20))
def test_work_is_equal_to_within_one_unit(seed: int) -> None:
    random = Random(seed)
    problem = made(random, random.randint(2, 6), random.randint(3, 8))
    draft = planned(problem)
    layers, ((_, stages),) = over(problem, draft.splits).graph.layers, draft.routes
    units = {region.layer: region.flops / region.units for region in problem.graph.regions}
    largest = max(units.get(k, layer.flops) for k, layer in enumerate(problem.graph.layers))
    work = {stage.device: sum(layers[k].flops for k in stage.layers) for stage in stages}
    total = sum(work.values())
    assert total == pytest.approx(sum(layer.flops for layer in problem.graph.layers))
    speed = {device.name: device.flops for device in problem.cluster.devices}
    for name in speed:
        assert abs(work.get(name, 0.0) - total * speed[name] / sum(speed.values())) <= largest * (1 + 1e-9)


@pytest.mark.parametrize(("work", "far"), [([1.0, 3.0, 3.0, 1.0], set()), ([0.1, 9.0, 0.1], {2})])
def test_a_layer_of_two_neighbours_needs_nobody_else(work: list[float], far: set[int]) -> None:
    """Where one is larger than all that a device does, its parts are on three, and a neighbour is passed over."""
    graph = with_regions(chain(work), dict.fromkeys(range(1, len(work) - 1), 64))
    problem = Problem(graph=graph, cluster=cluster([1.0] * 3), batch=8, micro=2)
    draft = planned(problem)
    (route,) = routes_of(over(problem, draft.splits), draft)
    assert {target - edge.source for edge in route.edges for target in edge.targets} - {1} == far


def test_who_lacks_memory_gets_less() -> None:
    graph = with_regions(chain([1.0, 50.0, 50.0, 1.0], parameters=[0, 5000, 5000, 0]), {1: 50, 2: 50})
    roomy = Problem(graph=graph, cluster=cluster([1.0, 1.0]), batch=8, micro=2)
    held = Estimator(roomy)(planned(roomy)).memory
    tight = Problem(graph=graph, cluster=cluster([1.0, 1.0], memory=[0.8 * held["d00"], 1e9]), batch=8, micro=2)
    told = Estimator(tight)(planned(tight))
    assert not told.overfull and told.compute_s["d00"] < told.compute_s["d01"]


def test_an_unknown_device_is_refused() -> None:
    with pytest.raises(UserError, match=r"plan\.devices.*no such device.*did you mean"):
        planned(made(Random(0), 3, 4), devices=("d0",))
