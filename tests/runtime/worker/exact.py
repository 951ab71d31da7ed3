"""One checker for all planners: does what they plan train as a single process does?"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from runtime.worker.pipelines import single_process
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.core.world import World
from shoal.job import Job
from shoal.planners import Draft, Estimator, as_run, planning
from shoal.planners._problem import pose
from shoal.planners._write_out import write_out
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.simulation import Simulation
from shoal.tensors import slices

LEAST = 1e-10


def plan_of(job: Job, cluster: Cluster, draft: Draft) -> Plan:
    """What `draft`, which may have teams, means on `cluster`."""
    loaded = loading.load(job)
    problem = pose(job, cluster, loading.capture(job, loaded))
    return write_out(job, problem, *as_run(Estimator(problem), draft), model=loaded.model)


def check_exact(job: Job, cluster: Cluster, draft: Draft | None = None, *, steps: int = 2) -> Plan:
    """Train by `draft`, or by what the job's planner says, with the real worker in virtual time; and with the same
    micro-batches in one process. All parameters, of everybody who has a part of them, must be the same to 1e-10.

    Args:
        job: in float64, with all-reduce as its mixing.
        steps: of which the second one has all gradients in its parameters.

    Returns:
        The plan that was trained.
    """
    plan = planning.plan(job, cluster) if draft is None else plan_of(job, cluster, draft)

    async def program(world: World) -> dict[str, Tensor]:
        parts = assemble(world, job, plan)
        for t in range(steps):
            await parts.trainer.step(t)
        await parts.mixing.settle()
        assert parts.loaded is not None
        model = parts.loaded.model
        return {name: t.detach().clone() for name, t in (*model.named_parameters(), *model.named_buffers())}

    results = Simulation(cluster, seed=job.run.seed, threads=1).run(program, peers=plan.peers)
    expected = single_process(job, steps, micro={n: route.share for n, route in enumerate(plan.routes)})
    named: dict[str, Tensor] = {}
    for peer, own in results.items():
        for name, value in own.items():
            known = named.setdefault(name, value)
            assert torch.allclose(known, value, rtol=0.0, atol=LEAST), f"{name} is not the same at {peer}"
    named = whole(named)
    assert named.keys() == expected.keys()
    for name, value in expected.items():
        assert torch.allclose(named[name], value, rtol=0.0, atol=LEAST), name
    return plan


def whole(named: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Parameters whose slices are there, put together."""
    result = dict(named)
    for name, pieces in slices.by_whole(result).items():
        result[name] = torch.cat([result.pop(piece.name) for piece in pieces], pieces[0].dim)
    return result
