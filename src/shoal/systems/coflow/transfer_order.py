"""Applies ``plan.transfer_order``: a view of the world that sends a step's transfers by the priority of their coflows.

Transports prioritise only within one connection, but a worker's connections share its uplink. A transfer therefore also
waits while a more urgent one is being sent to any peer. Sends end without the receiver's help, so this cannot deadlock,
and messages are received by tag, so it cannot change a result.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Literal

from torch import Tensor

from shoal.core.plan import Plan
from shoal.core.world import Key, Payload, Peer, Tag, World
from shoal.core.world_view import WorldView
from shoal.job import Job
from shoal.mixing._two_hops import ordered_sum
from shoal.systems.coflow.policies import order
from shoal.systems.coflow.step_coflows import REDUCE, step_graph


def with_transfer_order(world: World, job: Job, plan: Plan) -> World:
    """`world`, with the job's transfer order."""
    assert job.plan.transfer_order is not None
    graph, names = step_graph(plan, plan.micro or job.batch.micro)
    ranked = [names[k] for k in order(graph, job.plan.transfer_order)]
    priorities = {name: priority for priority, name in enumerate(reversed(ranked))}
    return OrderedWorld(world, priorities, plan.route_of(world.me).name)


class OrderedWorld(WorldView):
    """A `World` that gives each coflow of `step_graph` its entry in `priorities`; higher is more urgent."""

    def __init__(self, world: World, priorities: Mapping[Key, int], route: str) -> None:
        super().__init__(world)
        self._priorities = priorities
        self._route = route
        self._unsent = Counter[int]()
        self._turns: dict[int, asyncio.Event] = {}

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        """As `World.send`. Other messages, such as tied parameters, go first unless they have their own priority."""
        ranked = None if priority or body.collective else self._priority(tag)
        if ranked is None:
            await self._world.send(to, tag, body, priority=priority or len(self._priorities))
            return
        async with self._turn(ranked):
            await self._world.send(to, tag, body, priority=ranked)

    async def collective(
        self,
        op: Literal["sum"],
        x: Tensor,
        peers: Sequence[Peer],
        tag: Tag,
        *,
        nbytes: int | None = None,
        order: Sequence[Key] = (),
    ) -> None:
        """As `World.collective`. A bucket is summed in two hops, because a ring's messages cannot be ordered here."""
        if self._priority(tag) is None or x.ndim != 1:
            await self._world.collective(op, x, peers, tag, nbytes=nbytes, order=order)
        else:
            await ordered_sum(self, x, sorted(peers), tag)

    def _priority(self, tag: Tag) -> int | None:
        if tag.kind == REDUCE and tag.part:
            return self._priorities.get((REDUCE, tag.part[0], "down" if tag.part[-1] == "down" else "up"))
        return self._priorities.get((tag.kind, self._route, *tag.part))

    @asynccontextmanager
    async def _turn(self, priority: int) -> AsyncIterator[None]:
        """Wait until nothing more urgent is unsent. A transfer that has started is not interrupted."""
        self._unsent[priority] += 1
        try:
            while max(self._unsent) > priority:
                await self._turns.setdefault(priority, asyncio.Event()).wait()
            yield
        finally:
            self._unsent -= Counter([priority])
            if self._unsent and (turn := self._turns.pop(max(self._unsent), None)) is not None:
                turn.set()


kind = "worker"
strategy = with_transfer_order
