"""Sums the gradients of a machine's devices before they leave it, so that its uplink carries only one.

The first device of each machine, its *head*, takes part in the sum between machines, and passes the result on.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from torch import Tensor

from shoal.core.decisions import with_retries
from shoal.core.state import Block
from shoal.core.world import Peer, Tag, Work, World, dense

TO_HEAD = "reduce-to-head"
FROM_HEAD = "reduce-from-head"


class MachineSum:
    """One worker's part in the sum within its machine. If all `contributors` are on one machine, each is a head."""

    def __init__(self, world: World, contributors: Sequence[Peer], machines: Mapping[Peer, int]) -> None:
        self._world = world
        heads: dict[object, Peer] = {}
        head_of = {peer: heads.setdefault(machines.get(peer, peer), peer) for peer in contributors}
        self.followers = {peer: head for peer, head in head_of.items() if peer != head and len(heads) > 1}
        """Every contributor that is not a head → its head."""
        self._own_followers = [peer for peer, head in self.followers.items() if head == world.me]

    async def follow(self, block: Block, wire: Tensor, t: int) -> None:
        """At a follower, replace `wire` by its sum over all contributors."""
        world = self._world
        head = self.followers[world.me]
        await world.send(head, Tag(TO_HEAD, t, block.key), dense(wire))
        receive = partial(world.recv, Tag(FROM_HEAD, t, block.key), source=head)
        total = await with_retries(receive, 2)  # the head may wait for another machine, in each of two hops
        await world.run(lambda: wire.copy_(total.one(wire, finite=False)), _work(block, 2))

    async def collect(self, block: Block, wire: Tensor, t: int) -> None:
        """At a head, add the followers' gradients to `wire`."""
        for peer in self._own_followers:
            part = await self._world.recv(Tag(TO_HEAD, t, block.key), source=peer)
            await self._world.run(lambda part=part: wire.add_(part.one(wire, finite=False)), _work(block, 3))

    async def distribute(self, block: Block, wire: Tensor, t: int) -> None:
        """At a head, send the sum in `wire` to the followers."""
        for peer in self._own_followers:
            await self._world.send(peer, Tag(FROM_HEAD, t, block.key), dense(wire))


def _work(block: Block, vectors: float) -> Work:
    return Work("reduce", touched_bytes=vectors * block.wire_nbytes, lane="update")
