"""The best of several planners, each of which says up to how many devices it is tried."""

from __future__ import annotations

import pytest

from planners.graphs import chain, cluster
from shoal.errors import UserError
from shoal.planners import Estimator, Problem, tried
from shoal.planners.auto import auto
from shoal.utils import registry
from shoal.utils.registry import NoOptions
from systems.hexiscale.test_hexiscale import boxes, problem

pytestmark = pytest.mark.system


@pytest.mark.quick_cases("100 Gbps")
@pytest.mark.parametrize("between", ["100 Gbps", "100 Mbps"])
def test_as_fast_as_the_fastest(between: str) -> None:
    made = problem(boxes((2, 40, 8), (1, 20, 8), between=between), blocks=2)
    score = Estimator(made)
    steps = [
        score(registry.strategy("planners", name)(made, registry.options("planners", name), score)).step_s
        for name in tried(3)[0]
    ]
    assert score(auto(made, NoOptions(), score)).step_s == min(steps)


def test_planners_say_for_how_many_devices_they_are_tried() -> None:
    few, many = tried(3), tried(100_000)
    assert {"hexiscale", "op-fence"} <= set(few[0]) and not few[1]
    assert "hexiscale" in many[0] and "op-fence" in many[1]
    assert sorted([*many[0], *many[1]]) == few[0]
    for name in ("auto", "manual", "even", "data-parallel"):
        assert name not in few[0]


def test_what_fits_nowhere_is_refused() -> None:
    made = Problem(graph=chain([1.0] * 4, parameters=1000), cluster=cluster([1.0] * 3, memory=20e3), batch=4, micro=1)
    with pytest.raises(UserError, match="would hold"):
        auto(made, NoOptions(), Estimator(made))
