"""Whoever sends what cannot be averaged is named to the person, once, and training goes on."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest
import torch

from mixing.harness import Lying
from runtime.worker.networks import LIGHT
from shoal import cluster as clusters
from shoal.analysis.report import Progress
from shoal.analysis.report.progress import _line
from shoal.core.world import Payload, Tag, World, dense
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.worker import Report, work
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system


def nonsense(tag: Tag, body: Payload) -> Payload:
    return dense(torch.full_like(body.tensors[0], torch.nan)) if tag.kind == "mix" else body


def test_a_sender_of_invalid_contributions_is_named_once(make_job: Callable[..., Job]) -> None:
    job = make_job(*LIGHT, "run.steps=6", 'mixing={name="gossip", topology="random-matching", mean="guarded"}')
    cluster = clusters.local(4)
    reports = list[Report]()
    plan = planning.plan(job, cluster)
    liar = plan.peers[1]

    async def program(world: World) -> Any:
        lying = cast(World, Lying(world, nonsense)) if world.me == liar else world
        return await work(lying, job, plan, tell=reports.append)

    Simulation(cluster, threads=1).run(program)
    refused = [report for report in reports if report.kind == "refused"]
    assert len(refused) > 1
    assert {report.fields["source"] for report in refused} == {liar}
    assert len({report.fields["by"] for report in refused}) == len(refused)
    assert reports[-1].kind == "done"
    assert reports[-1].fields["step"] == 6
    progress = Progress()
    lines = []
    for report in reports:
        progress(report)
        lines.append(_line(report, progress))
    (line,) = [line for line in lines if "cannot be averaged" in line]
    assert liar in line and "not finite" in line
