"""Branches of a model side by side: planned, drawn and trained as a graph of stages."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from runtime.worker.networks import TOWERS
from runtime.worker.pipelines import BASE, largest_difference, single_process, trained
from shoal import cluster as clusters
from shoal.analysis.report.planning import plan_lines
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.job import Job, load
from shoal.planners import Draft, Estimator, Stage
from shoal.planners._problem import pose
from shoal.planners._write_out import write_out

pytestmark = pytest.mark.system


def side_by_side(job: Job) -> Plan:
    """What both branches read, a part of each branch, and the rest, on four devices."""
    loaded = loading.load(job)
    problem = pose(job, clusters.local(4), loading.capture(job, loaded))
    place = {"first": 0, "left.0": 1, "left.1": 1, "right.0": 2}
    held = [place.get(layer.name, 3) for layer in problem.graph.layers]
    layers = (tuple(k for k, at in enumerate(held) if at == stage) for stage in range(4))
    stages = tuple(Stage(f"worker-{n}", own) for n, own in enumerate(layers))
    draft = Draft(routes=((job.batch.size, stages),), micro=job.batch.micro)
    return write_out(job, problem, draft, Estimator(problem)(draft), model=loaded.model)


@pytest.mark.parametrize("schedule", ["1f1b", "zero-bubble"])
def test_towers_are_trained_side_by_side(job_file: Path, schedule: str) -> None:
    job = load(job_file, (*BASE, *TOWERS, f'plan.schedule="{schedule}"', "batch={size=8, micro=1}"))
    plan = side_by_side(job)
    (route,) = plan.routes
    assert route.after == ((1, 2, 3), (3,), (3,), ())
    assert largest_difference(trained(job, plan, 4), single_process(job)) < 1e-10
    cluster = clusters.local(4)
    slow = replace(cluster, devices=tuple(replace(device, flops=1e4) for device in cluster.devices))
    picture = [line for line in plan_lines(plan, slow) if ">" in line]
    first, left, right, end = (line.index("0", len("  worker-0 0")) for line in picture)
    assert first < left == right < end
