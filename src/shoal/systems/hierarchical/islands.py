"""A view of the world in which each island is one peer, named after its first device.

All devices of an island run the same algorithm on identical data, so the algorithm need not know about islands. Each
message leaves an island once, from a device called its *bridge*, and arrives at the other island's bridge, which
broadcasts it locally. The role rotates over buckets and steps, so that every device's uplink is used.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Literal
from zlib import crc32

from torch import Tensor

from shoal.core.state import Block, Team
from shoal.core.world import Key, Members, Message, Owners, Payload, Peer, Tag, Work, World
from shoal.core.world_view import WorldView
from shoal.topology import heads

SPREAD = "spread"


class Islands(WorldView):
    """A `World` whose peers are the islands of `owners`."""

    def __init__(self, world: World, owners: Owners) -> None:
        super().__init__(world)
        teams: dict[int, list[Peer]] = {}
        for peer in owners.peers:
            teams.setdefault(owners.island.get(peer, 0), []).append(peer)
        self._members = Members(owners.epoch, heads(owners.peers, owners.island))
        self.team = Team(teams[owners.island.get(world.me, 0)], world.me)
        self._teams = {each[0]: Team(each, world.me) for each in teams.values()}
        self.owners = Owners(owners.epoch, self.peers, island={head: owners.island.get(head, 0) for head in self.peers})

    @property
    def me(self) -> Peer:
        return self.team.members[0]

    @property
    def members(self) -> Members:
        return self._members

    @property
    def peers(self) -> tuple[Peer, ...]:
        return self._members.peers

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        """As `World.send`; only the bridge sends."""
        if self._world.me == self._bridge(self.me, tag):
            await self._world.send(self._bridge(to, tag), tag, body, priority=priority)

    async def recv(self, tag: Tag, *, source: Peer, within: float | None = None) -> Message:
        """As `World.recv`; every device of the island receives the same bits."""
        bridge = self._bridge(self.me, tag)
        inside = Tag(SPREAD, tag.step, (tag.kind, source, *tag.part))
        if self._world.me != bridge:
            message = await self._world.recv(inside, source=bridge, within=within)
        else:
            message = await self._world.recv(tag, source=self._bridge(source, tag), within=within)
            await self._spread(inside, message.body)
        return Message(source, tag, message.body)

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
        """As `World.collective`, among the bridges. These change at every step, so `order` is ignored."""
        bridge = self._bridge(self.me, tag)
        inside = Tag(SPREAD, tag.step, (tag.kind, *tag.part))
        size = x.numel() * x.element_size() if nbytes is None else nbytes
        if self._world.me == bridge:
            await self._world.collective(op, x, [self._bridge(peer, tag) for peer in peers], tag, nbytes=nbytes)
            await self._spread(inside, Payload((x,), size))
            return
        message = await self._world.recv(inside, source=bridge)
        work = Work("spread", touched_bytes=2.0 * size, lane="serve")
        await self._world.run(partial(_take, x, message), work, timing=None)

    async def _spread(self, tag: Tag, body: Payload) -> None:
        """Send `body` to the island's other devices."""
        others = [peer for peer in self.team.members if peer != self._world.me]
        for sending in [self._world.spawn(self._world.send(to, tag, body), SPREAD) for to in others]:
            await sending

    def _bridge(self, head: Peer, tag: Tag) -> Peer:
        """The bridge of island `head` for `tag`; all peers compute the same."""
        return self._teams[head].carrier(crc32(str(tag.part[:1]).encode()) + tag.step)


def _take(x: Tensor, message: Message) -> None:
    x.detach().copy_(message.one(x, finite=False))


class IslandBlock:
    """A view of a bucket whose owners are the islands."""

    def __init__(self, block: Block, owners: Owners) -> None:
        self._block = block
        self.owners = owners

    def __getattr__(self, name: str) -> Any:
        return getattr(self._block, name)
