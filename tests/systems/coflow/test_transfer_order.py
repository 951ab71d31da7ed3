"""``plan.transfer_order`` sets the priorities of a step's transfers, and changes no result."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from runtime.worker.exact import check_exact
from runtime.worker.pipelines import BASE, planned, route, trained
from runtime.worker.test_tensor_parallel import FOUR_HEADS, stages
from shoal import cluster as clusters
from shoal.core.world import Payload, Tag, World, only_bytes
from shoal.job import load
from shoal.planners import Draft
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.world import VirtualWorld
from shoal.systems.coflow.policies import POLICIES, order
from shoal.systems.coflow.step_coflows import step_graph
from shoal.systems.coflow.transfer_order import OrderedWorld
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system


def test_every_transfer_gets_its_rank_and_all_orders_give_the_same_bits(
    job_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = VirtualWorld.send
    sent = list[tuple[str, Tag, int]]()

    async def noting(self: VirtualWorld, to: str, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        sent.append((self.me, tag, priority))
        await send(self, to, tag, body, priority=priority)

    monkeypatch.setattr(VirtualWorld, "send", noting)
    job = load(job_file, BASE)
    plan = planned(job, 4, lambda n: Draft(routes=(route(4, [0, 1], [3], n), route(3, [2, 3], [3], n)), micro=2))
    graph, names = step_graph(plan, 2)
    unordered = trained(job, plan, 4, steps=1)
    for policy in POLICIES:
        sent.clear()
        actual = trained(load(job_file, (*BASE, f"plan.transfer_order={policy}")), plan, 4, steps=1)
        assert all(
            torch.equal(value, actual[peer][name]) for peer, own in unordered.items() for name, value in own.items()
        )
        priorities = {
            (tag.kind, *(() if tag.kind == "reduce" else [plan.route_of(peer).name]), *tag.part): priority
            for peer, tag, priority in sent
            if tag.kind in ("reduce", "value", "gradient") and "embed.weight" not in tag.part  # tied: not a coflow
        }
        assert sorted(priorities, key=priorities.__getitem__, reverse=True) == [names[k] for k in order(graph, policy)]
    assert len({order(graph, policy) for policy in POLICIES}) > 2


@pytest.mark.parametrize("schedule", some(["zero-bubble", "1f1b", "gpipe"], 1))
def test_unlike_replicas_with_tensor_parallelism_train_as_one_process(job_file: Path, schedule: str) -> None:
    job = load(job_file, (*FOUR_HEADS, "plan.transfer_order=learned", f"plan.schedule={schedule}"))
    routes = ((3, stages("01", "2", cuts=(3,))), (2, stages("3")), (2, stages("4")))
    check_exact(job, clusters.local(5), Draft(routes=routes, micro=2))


def test_less_urgent_transfers_wait_whatever_their_destination() -> None:
    async def program(world: World) -> Any:
        ordered = OrderedWorld(world, {("value", "r", k): k for k in range(4)}, "r")
        ended = list[int]()

        async def send(k: int) -> None:
            await ordered.send(world.peers[1 + k % 2], Tag("value", 0, (k,)), only_bytes(1000 * (1 + k)))
            ended.append(k)

        if world.me != world.peers[0]:
            return await world.sleep(10.0)
        for task in [world.spawn(send(k), "send") for k in (3, 0, 2, 1)]:
            await task
        return ended

    assert Simulation(flat(3, latency=0.001, bandwidth=1e4)).run(program)["p0000"] == [3, 2, 1, 0]
