"""Whatever a planner says of a box of cards and two other machines trains as one process does."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from runtime.worker.exact import check_exact
from runtime.worker.networks import GATED
from runtime.worker.pipelines import BASE
from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.job import load
from shoal.planners import Draft, Estimator, Stage, as_run, planning
from shoal.planners._protocol import Took
from shoal.utils import registry

pytestmark = pytest.mark.system

PLANNERS = [name for name in registry.names("planners") if name not in ("manual", "experts", "pools")]
"""The others need options, or a model, of their own."""


def home(between: str) -> Cluster:
    return clusters.parse(f"""
        defaults.within_host = {{ latency = "0.01 ms", bandwidth = "10 Gbps" }}
        defaults.within_island = {{ latency = "0.1 ms", bandwidth = "{between}" }}
        device = [
          {{ name = "card", per_host = 2, speed = "0.004 GFLOP/s", memory = "1 GiB" }},
          {{ name = "pc", speed = "0.006 GFLOP/s", memory = "1 GiB" }},
          {{ name = "laptop", speed = "0.002 GFLOP/s", memory = "1 GiB" }},
        ]""")


@pytest.mark.each_value_once
@pytest.mark.parametrize("planner", PLANNERS)
@pytest.mark.parametrize("between", ["5 Mbps", "1 Gbps"])
@pytest.mark.parametrize("model", [(), GATED], ids=["gpt", "gated"])
def test_the_plan_of_every_planner_trains_like_one_process(
    job_file: Path, planner: str, between: str, model: tuple[str, ...]
) -> None:
    check_exact(load(job_file, (*BASE, *model, f"plan.name={planner}")), home(between))


def test_auto_skips_planners_that_the_job_rules_out(job_file: Path) -> None:
    """Muon needs whole matrices, and devices that gossip cannot stand in for one another."""
    sets = ('optimizer={name="muon"}', 'mixing={name="gossip", topology="ring"}', "plan.name=auto", "batch.size=3")
    plan = planning.plan(load(job_file, (*BASE, *sets)), home("5 Mbps"))
    assert not plan.splits and not plan.shared


def test_a_layers_measured_time_is_divided_within_a_tensor_parallel_group(job_file: Path) -> None:
    problem = planning.problem_of(load(job_file, BASE), home("1 Gbps"))
    layers = problem.graph.layers
    took = {(layer.name, name): Took(1.0, 2.0) for layer in layers for name in problem.cluster.peers}
    estimator = Estimator(replace(problem, durations=took))
    team = Stage("card-0", tuple(range(len(layers))), ("card-1",))
    written, _ = as_run(estimator, Draft(routes=((7, (team,)),), micro=2))
    assert written.splits and sum(estimator(written).compute_s.values()) == pytest.approx(7 * 3.0 * len(layers))
