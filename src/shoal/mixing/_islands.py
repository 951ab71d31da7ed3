"""The world as an island sees it: its peers are the islands, each under the name of its first device.

All devices of an island run the same mixing on the same bits, so it needs to know nothing of islands. What it sends
leaves the island once, from the device whose turn it is, the message's *bridge*; what comes arrives at the bridge,
which hands it to the others. Bridges take turns over blocks and steps, so that every device's way out is used.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Literal
from zlib import crc32

from torch import Tensor

from shoal.core.state import Block, Team
from shoal.core.world import Key, Members, Message, Owners, Payload, Peer, Tag, Work, World
from shoal.topology import heads

SPREAD = "spread"


class Islands:
    """A `World` whose peers are the islands of `owners`. What has nothing to do with peers is the device's own world's.

    Args:
        world: the device's.
    """

    def __init__(self, world: World, owners: Owners) -> None:
        self._world = world
        teams: dict[int, list[Peer]] = {}
        for peer in owners.peers:
            teams.setdefault(owners.island.get(peer, 0), []).append(peer)
        self.peers = heads(owners.peers, owners.island)
        self.members = Members(owners.epoch, self.peers)
        self.team = Team(teams[owners.island.get(world.me, 0)], world.me)
        self.me = self.team.members[0]
        self._teams = {each[0]: Team(each, world.me) for each in teams.values()}
        self.owners = Owners(owners.epoch, self.peers, island={head: owners.island.get(head, 0) for head in self.peers})

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        """As `World.send`, by the bridge alone."""
        if self._world.me == self._bridge(self.me, tag):
            await self._world.send(self._bridge(to, tag), tag, body, priority=priority)

    async def recv(self, tag: Tag, *, source: Peer, within: float | None = None) -> Message:
        """As `World.recv`: the same bits at every device of the island."""
        bridge, inside = self._bridge(self.me, tag), Tag(SPREAD, tag.step, (tag.kind, source, *tag.part))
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
        """As `World.collective`, among the bridges. They are others in every step, so no `order` stands."""
        bridge, inside = self._bridge(self.me, tag), Tag(SPREAD, tag.step, (tag.kind, *tag.part))
        size = x.numel() * x.element_size() if nbytes is None else nbytes
        if self._world.me == bridge:
            await self._world.collective(op, x, [self._bridge(peer, tag) for peer in peers], tag, nbytes=nbytes)
            await self._spread(inside, Payload((x,), size))
            return
        message = await self._world.recv(inside, source=bridge)
        work = Work("spread", touched_bytes=2.0 * size, lane="serve")
        await self._world.run(partial(_take, x, message), work, timing=None)

    async def _spread(self, tag: Tag, body: Payload) -> None:
        """Hand `body` to the island's other devices."""
        others = [peer for peer in self.team.members if peer != self._world.me]
        for sending in [self._world.spawn(self._world.send(to, tag, body), SPREAD) for to in others]:
            await sending

    def _bridge(self, head: Peer, tag: Tag) -> Peer:
        """Which device of an island a message is for; everybody computes the same."""
        return self._teams[head].carrier(crc32(str(tag.part[:1]).encode()) + tag.step)


def _take(x: Tensor, message: Message) -> None:
    x.detach().copy_(message.one(x, finite=False))


class OfIslands:
    """A block whose owners are the islands; all else is the device's own block's."""

    def __init__(self, block: Block, owners: Owners) -> None:
        self._block, self.owners = block, owners

    def __getattr__(self, name: str) -> Any:
        return getattr(self._block, name)
