"""DLPlacer: against all pipelines there are, side by side where the model has branches, and Pal's rule."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from random import Random

import pytest

from planners.graphs import chain, cluster, random_chain, random_cluster
from planners.test_op_fence import all_pipelines, instance
from shoal.core.graph import OpGraph
from shoal.core.graph.opgraph import group
from shoal.errors import UserError
from shoal.planners import Draft, Estimator, Problem, check
from shoal.planners.costs.chain import Chain
from shoal.systems.dlplacer.dlplacer import Options, dlplacer
from shoal.systems.dlplacer.placing import Placing
from shoal.systems.shared.layer_units import units
from soak import some

pytestmark = pytest.mark.system


def planned(problem: Problem, ways: int | None = None) -> Draft:
    score = Estimator(problem)
    draft = dlplacer(problem, Options(ways=ways), score)
    check(problem.graph, problem.cluster, draft, batch=problem.batch, memory=score(draft).memory)
    return draft


def seconds(problem: Problem, draft: Draft) -> float:
    return Estimator(problem)(draft).step_s


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("seed", some(range(40), 3))
def test_the_placement_is_as_fast_as_the_best_pipeline(seed: int) -> None:
    problem = instance(seed, largest=3, layers=6)
    score = Estimator(problem)
    best = min(
        (estimate.step_s for draft in all_pipelines(problem) if not (estimate := score(draft)).overfull), default=inf
    )
    placing = Placing(score, problem.cluster.peers, units(score.chain, 12), problem.batch, problem.micro)
    least = inf
    for placed in placing.best():
        if placed.least_s >= least:
            break
        estimate = score(Draft(routes=((problem.batch, placed.stages),), micro=min(problem.micro, problem.batch)))
        assert estimate.step_s >= placed.least_s * (1 - 1e-6)  # nothing better is passed over
        least = min(least, inf if estimate.overfull else estimate.step_s)
    assert least == pytest.approx(best)


def diamond(work: list[float], *, out: float = 1.0) -> OpGraph:
    """Layer 0, then as many side by side as there are in between, and a last one that reads them all."""
    graph = chain(work, out=out)
    last = len(work) - 1
    reads = {f"op{k}": ("op0",) for k in range(1, last)} | {f"op{last}": tuple(f"op{k}" for k in range(1, last))}
    ops = tuple(replace(op, inputs=reads.get(op.name, op.inputs)) for op in graph.ops)
    layers = tuple(group([op], op.module) for op in ops if op.kind != "placeholder")
    return replace(graph, ops=ops, layers=layers)


def test_branches_are_computed_side_by_side() -> None:
    """Forward 1 + 4 + 1 instead of 1 + 4 + 4 + 1 s, and twice that back."""
    problem = Problem(graph=diamond([1.0, 4.0, 4.0, 1.0]), cluster=cluster([1.0, 1.0]), batch=1, micro=1)
    draft = planned(problem)
    assert seconds(problem, draft) == pytest.approx(3 * 6)
    ((_, stages),) = draft.routes
    assert {stage.device for stage in stages if set(stage.layers) & {1, 2}} == {"d00", "d01"}


def test_branches_stay_together_where_the_link_is_slow() -> None:
    problem = Problem(
        graph=diamond([1.0, 4.0, 4.0, 1.0], out=1.0), cluster=cluster([1.0, 1.0], latency=3.0), batch=1, micro=1
    )
    assert seconds(problem, planned(problem)) == pytest.approx(3 * 10)


def test_the_best_order_of_branches_is_found() -> None:
    """Three branches of 1, 2 and 3 s on two devices: 3 s beside 1 + 2."""
    problem = Problem(graph=diamond([0.0, 1.0, 2.0, 3.0, 0.0]), cluster=cluster([1.0, 1.0]), batch=1, micro=1)
    ((_, stages),) = planned(problem).routes
    side = [{layer for stage in stages if stage.device == name for layer in stage.layers} for name in ("d00", "d01")]
    assert {frozenset(layers & {1, 2, 3}) for layers in side} == {frozenset({3}), frozenset({1, 2})}


@pytest.mark.parametrize("bandwidth", [1e4, 1e9])
def test_more_devices_a_copy_pay_by_pals_rule(bandwidth: float) -> None:
    """With M = 2, N = 2: the speed-up of two devices a copy against 2 × SE(4) / SE(2)."""
    problem = Problem(
        graph=chain([1e9] * 8, out=1e3, parameters=20_000),
        cluster=cluster([1e9] * 4, inside=bandwidth),
        batch=32,
        micro=1,
    )
    one = seconds(replace(problem, cluster=cluster([1e9])), planned(replace(problem, cluster=cluster([1e9]))))
    two = replace(problem, cluster=cluster([1e9] * 2, inside=bandwidth))
    copies = {2: seconds(two, planned(two, 1)), 4: seconds(problem, planned(problem, 1))}
    hybrid = seconds(problem, planned(problem, 2))
    speed_up = copies[2] / hybrid
    efficiency = {n: one / (n * step_s) for n, step_s in copies.items()}
    pays = speed_up > 2 * efficiency[4] / efficiency[2]
    assert pays == (hybrid < copies[4]) == (bandwidth < 1e6)


def test_a_long_model_is_placed_in_units() -> None:
    random = Random(3)
    problem = Problem(graph=random_chain(random, 30), cluster=random_cluster(random, 3), batch=8, micro=2)
    groups = units(Chain(problem), 12)
    assert len(groups) == 12 and [layer for unit in groups for layer in unit] == list(range(30))
    assert planned(problem).routes


def test_a_model_that_fits_no_placement_is_refused() -> None:
    problem = Problem(
        graph=chain([1.0] * 4, parameters=1000), cluster=cluster([1.0] * 3, memory=20e3), batch=4, micro=1
    )
    with pytest.raises(UserError, match="would hold"):
        planned(problem)
