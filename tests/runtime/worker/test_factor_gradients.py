"""Factors instead of gradients: the same training as in one process, in fewer bytes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from runtime.worker.exact import check_exact, plan_of
from runtime.worker.networks import GATED
from runtime.worker.pipelines import BASE, route
from shoal import cluster as clusters
from shoal.core.plan import Plan
from shoal.job import Job, load
from shoal.planners import Draft, planning
from shoal.simulation.jobs import judge

pytestmark = pytest.mark.system

CLUSTER = clusters.local(3)
COPIES = [(4, [0], []), (2, [1], []), (1, [2], [])]
SHARED = [(4, [0, 1], [2]), (2, [1, 2], [2]), (1, [0, 2], [2])]


def with_all_factors(job: Job, routes: list) -> Draft:
    problem = planning.problem_of(job, CLUSTER)
    plan = tuple(route(*each, len(problem.graph.layers)) for each in routes)
    return Draft(routes=plan, micro=2, factors=problem.linear)


@pytest.mark.each_value_once
@pytest.mark.parametrize("model", [(), GATED], ids=["gpt", "gated"])
@pytest.mark.parametrize("routes", [COPIES, SHARED], ids=["copies", "shared"])
@pytest.mark.parametrize("variant", ["plan.schedule=1f1b", "plan.recompute=true", "memory.name=window"])
def test_factor_gradients_train_like_one_process(
    job_file: Path, model: tuple[str, ...], routes: list, variant: str
) -> None:
    job = load(job_file, (*BASE, *model, variant))
    plan = check_exact(job, CLUSTER, with_all_factors(job, routes))
    assert sum(bool(block.rows) for block in plan.blocks) >= 4
    assert Plan.from_json(plan.to_json()) == plan


def test_factors_work_with_deferred_weight_gradients(job_file: Path) -> None:
    job = load(job_file, (*BASE, "plan.schedule=zero-bubble"))
    check_exact(job, CLUSTER, with_all_factors(job, SHARED))


def test_an_input_travels_once_and_the_estimate_knows_the_bytes(job_file: Path) -> None:
    job = load(job_file, (*BASE, *GATED))
    draft = with_all_factors(job, COPIES)
    plan, usual = (plan_of(job, CLUSTER, each) for each in (draft, replace(draft, factors=())))
    together = [{piece.name for piece in block.slices} for block in plan.blocks if block.rows == (4, 2, 1)]
    assert {"blocks.0.gate.weight", "blocks.0.up.weight"} in together

    def sent(built: Plan) -> float:
        return sum(load.sent_bytes for load in built.prediction.loads.values())

    assert sent(judge(job, CLUSTER, plan)) == pytest.approx(sent(plan), rel=0.02)
    assert sent(plan) < sent(usual) / 8


@pytest.mark.parametrize("mixing", ['{name="all-reduce", codec="int8"}', '{name="pipe-sgd"}', '{name="zero"}'])
def test_other_mixings_get_no_factors(job_file: Path, mixing: str) -> None:
    assert planning.problem_of(load(job_file, (*BASE, *GATED, f"mixing={mixing}")), CLUSTER).linear == ()
