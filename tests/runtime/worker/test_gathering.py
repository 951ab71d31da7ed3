"""The whole model at the leader, from the parts of a pipeline's devices."""

from __future__ import annotations

from pathlib import Path

import pytest

from runtime.worker.pipelines import BASE
from shoal import cluster as clusters
from shoal.core import loading
from shoal.core.decisions import collect
from shoal.core.world import Tag, World
from shoal.errors import BadMessage
from shoal.job import load
from shoal.planners import planning
from shoal.runtime.loop.gathering import gather
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system


@pytest.mark.parametrize("more", [5, "nothing", "embed.weight", "embed.weight[0:0:99999]"])
def test_a_peer_whose_part_has_more_than_the_model_is_named(job_file: Path, more: object) -> None:
    """It names all that it should, and something else, or one thing twice."""
    job = load(job_file, (*BASE, 'plan.name="even"'))
    cluster = clusters.local(2)
    plan = planning.plan(job, cluster)
    names = [name for name, _ in loading.load(job).model.named_parameters()]
    assert "embed.weight" in names

    async def program(world: World) -> None:
        if world.me == plan.peers[1]:
            await collect(world, plan.peers, Tag("whole", 3), {"names": [*names, more]})
            return
        with pytest.raises(BadMessage, match="not the names of its part"):
            await gather(world, job, plan, plan.peers, loading.load(job).model, 3)

    Simulation(cluster).run(program)
