"""The messages of one federated round, between the members and the aggregator, which is the first of them.

1. Every member offers the weight of its update, or none.
2. The aggregator invites those with an update, unless they are too few. Nothing has been released up to here.
3. They send their updates, in the clear or by a secure sum.
4. The aggregator sends every member the result.

All updates cross the aggregator's link, and so does each member's copy of the mean. Every wait for them is therefore
longer by the time that this takes at `SLOWEST_BYTES_PER_S`. A member that has failed is noticed much earlier.

Timing-only simulations send no values, so there all sampled members are taken to have an update.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import compress

import torch

from shoal.core.decisions import collect, read, to_payload
from shoal.core.world import Message, Payload, Peer, Tag, World
from shoal.errors import BadMessage, Late, PeerLost

KIND = "round"
OFFER = "offer"
INVITATION = "invitation"
UPDATE = "update"
RESULT = "result"
MEAN = "mean"
"""The second element of each message's `Tag.part`."""
SPENT = -1.0
"""The offer of a member whose privacy budget is spent."""
SLOWEST_BYTES_PER_S = 5e6 / 8


@dataclass(frozen=True, slots=True)
class RoundInvitation:
    """The aggregator's answer to a member's offer.

    Args:
        share: its part of the total weight; 0.0 if it is not to send an update.
        weights: at the aggregator, the invited members' weights.
        offers, spent: at the aggregator, how many members have an update, and how many have no budget left.
    """

    share: float
    weights: Mapping[Peer, float]
    offers: int = 0
    spent: int = 0


@dataclass(frozen=True, slots=True)
class RoundResult:
    """The outcome of a round: the `mean` and the number of `updates` in it, or no mean because they were too few.

    In an elastic run it also names the `contributors` of those updates.
    """

    updates: int
    spent: int
    mean: Message | None
    contributors: tuple[Peer, ...] = ()


class FederatedRound:
    """One member's side of the round that ends with step `t`.

    Args:
        nbytes: the size of an update.
    """

    def __init__(self, world: World, peers: Sequence[Peer], t: int, nbytes: float) -> None:
        self._world = world
        self.peers = peers
        self.t = t
        self.aggregator = peers[0]
        self.aggregates = world.me == self.aggregator
        self.transfer_s = len(peers) * nbytes / SLOWEST_BYTES_PER_S
        """The time that is allowed for the members' updates, and again for the broadcast."""

    def tag(self, what: str) -> Tag:
        return Tag(KIND, self.t, (self._world.members.epoch, what))

    async def receive(self, what: str, source: Peer, *, extra_s: float = 0.0) -> Message:
        """A message that may take `transfer_s` and `extra_s` longer than the job's deadline."""
        with suppress(Late):
            return await self._world.recv(self.tag(what), source=source, within=self.transfer_s + extra_s)
        return await self._world.recv(self.tag(what), source=source)

    async def offer(
        self, weight: float, *, fewest: int, sampled: Sequence[Peer], early: bool = False
    ) -> RoundInvitation:
        """Offer an update of this `weight`; 0.0 for none, or `SPENT`.

        Args:
            early: every offer is accepted without an invitation, so members do not learn their true shares.
        """
        world = self._world
        mine = torch.tensor([weight], dtype=torch.float64)
        found = await collect(world, self.peers, self.tag(OFFER), mine)
        if found is None:
            if weight <= 0 or early:
                return RoundInvitation(float(weight > 0), {})
            message = await world.recv(self.tag(INVITATION), source=self.aggregator)
            share = float(message.one(mine)) if world.numeric else float(len(sampled) >= fewest)
            if not 0 <= share <= 1:
                raise BadMessage(self.aggregator, self.t, f"{KIND}: a share of {share:g}")
            return RoundInvitation(share, {})
        offered = {peer: float(each) for peer, each in zip(self.peers, found, strict=True)}
        offered = offered if world.numeric else dict.fromkeys(sampled, 1.0)
        for peer, each in offered.items():
            if not math.isfinite(each):
                raise BadMessage(peer, self.t, f"{KIND}: a weight of {each:g}")
        weights = {peer: each for peer, each in offered.items() if each > 0}
        invited = weights if len(weights) >= fewest else {}
        total = sum(weights.values())
        shares = {peer: invited.get(peer, 0.0) / total for peer in weights}
        for peer in () if early else shares:
            await self._send(peer, INVITATION, to_payload(torch.tensor([shares[peer]], dtype=torch.float64)))
        return RoundInvitation(shares.get(world.me, 0.0), invited, len(weights), [*offered.values()].count(SPENT))

    async def announce(
        self, updates: int, spent: int, mean: Payload | None, contributors: Sequence[Peer]
    ) -> RoundResult:
        """As the aggregator, send the result to all members."""
        flags = self._flags(contributors)
        numbers = to_payload(torch.tensor([updates, spent, mean is not None, *flags]))

        async def send(peer: Peer) -> None:
            await self._send(peer, RESULT, numbers)
            if mean is not None:
                await self._send(peer, MEAN, mean)

        for task in [self._world.spawn(send(peer), KIND) for peer in self.peers[1:]]:
            await task
        message = None if mean is None else Message(self.aggregator, self.tag(MEAN), mean)
        return RoundResult(updates, spent, message, tuple(compress(self.peers, flags)))

    async def result(self, *, fewest: int, sampled: Sequence[Peer], extra_s: float) -> RoundResult:
        """As any other member, wait for the result. The aggregator may wait for `extra_s` besides the updates."""
        world = self._world
        message = await self.receive(RESULT, self.aggregator, extra_s=extra_s)
        assumed = torch.tensor([len(sampled), 0, len(sampled) >= fewest, *self._flags(sampled)])
        updates, spent, follows, *flags = (read(message, assumed) if world.numeric else assumed).tolist()
        mean = await self.receive(MEAN, self.aggregator) if follows else None
        return RoundResult(updates, spent, mean, tuple(compress(self.peers, flags)))

    def _flags(self, contributors: Sequence[Peer]) -> list[bool]:
        """For each member of an elastic run, whether it is one of the `contributors`."""
        return [peer in contributors for peer in self.peers] if self._world.open else []

    async def broadcast(self, what: str, body: Payload | None) -> Message:
        """The aggregator's `body`, at every member."""
        if body is None:
            return await self.receive(what, self.aggregator)
        for task in [self._world.spawn(self._send(peer, what, body), KIND) for peer in self.peers[1:]]:
            await task
        return Message(self.aggregator, self.tag(what), body)

    async def _send(self, to: Peer, what: str, body: Payload) -> None:
        """A member's failure must not keep the message from the others."""
        if to != self._world.me:
            with suppress(PeerLost):
                await self._world.send(to, self.tag(what), body)
