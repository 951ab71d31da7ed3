"""The search below the planners: teams among the stages, and what it counts is what the score says."""

from __future__ import annotations

from dataclasses import replace
from math import isfinite
from random import Random

import pytest

from planners.graphs import cluster
from planners.test_teams import divisible
from shoal.planners import Draft, Estimator, Problem, Stage
from shoal.planners.search.local_search import Search
from shoal.planners.search.state import Pipe, State, alone

pytestmark = pytest.mark.system

PAIR = ("d00", "d01")


def problem(*, memory: float = 1e12, inside: float = 1e10) -> Problem:
    where = cluster([1e9, 3e9, 2e9], memory=memory, inside=inside, latency=1e-3)
    return Problem(graph=divisible(), cluster=where, batch=4, micro=2)


@pytest.mark.quick
def test_a_stage_of_a_team_costs_the_search_what_the_estimate_says() -> None:
    search = Search(Estimator(problem()))
    (busy, _), _ = search.fences._matrices((PAIR, ("d02",)), 4, 2)
    for layers in ((0,), (1, 2), (0, 1, 2)):
        part = search.estimator.part(Stage("d00", layers, ("d01",)), 2)
        assert busy[layers[0], layers[-1] + 1] == pytest.approx(2 * (part.forward_s + part.backward_s))


@pytest.mark.parametrize("seed", range(4))
def test_what_a_team_can_hold_is_what_the_estimate_says(seed: int) -> None:
    """The memory is what one run of layers takes on one of the members, or a little less."""
    layers = tuple(range(*sorted(Random(seed).sample(range(5), 2))))
    if len(layers) == 4:
        layers = (0, 1, 2)
    rest = tuple(k for k in range(4) if k not in layers)
    first, second = (
        (Stage("d00", layers, ("d01",)), Stage("d02", rest)),
        (Stage("d02", rest), Stage("d00", layers, ("d01",))),
    )
    stages, at = (first, 0) if 0 in layers else (second, 1)
    if rest != tuple(range(rest[0], rest[-1] + 1)):
        pytest.skip("the rest is no run of layers")
    held = Estimator(problem())(Draft(routes=((4, stages),), micro=2)).memory
    for factor, fits in ((1 + 1e-9, True), (1 - 1e-6, False)):
        made = problem()
        small = tuple(replace(d, memory_bytes=factor * held[d.name]) for d in made.cluster.devices)
        search = Search(Estimator(replace(made, cluster=replace(made.cluster, devices=small))))
        busy, _ = search.fences._matrices(tuple(stage.devices for stage in stages), 4, 2)
        assert isfinite(busy[at][layers[0], layers[-1] + 1]) == fits


def test_pipelines_of_teams_begin_balanced_and_get_better() -> None:
    search = Search(Estimator(problem()))
    begun = search.begin([(PAIR, ("d02",))], 2)
    assert begun.draft.routes[0][1][0].others == ("d01",)
    found = search.improve(begun)
    assert search.cost(found) <= search.cost(begun)
    assert sum(pipe.share for pipe in found.pipes) == 4


def test_a_change_is_made_if_it_helps() -> None:
    search = Search(Estimator(problem()))
    found = search.improve(State((Pipe(4, alone(["d00"]), (0, 4)),), 2))
    assert search.cost(found)[1] < search.cost(State((Pipe(4, alone(["d01"]), (0, 4)),), 2))[1]
    assert "d01" in found.pipes[0].devices
