"""Proposals and encodings of the membership protocol in `shoal.worlds.membership.roster`."""

from __future__ import annotations

import hashlib
from asyncio import AbstractEventLoop, Future
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from typing import Any

from shoal.core.world import Members, Peer


@dataclass(frozen=True, slots=True)
class Proposal:
    """A membership proposal as it is sent to a peer."""

    number: int
    peers: tuple[Peer, ...]
    broken: bool


@dataclass(slots=True)
class Ballot:
    """A proposal at its coordinator: the new members `peers` (including the newcomers in `guests`) and the departing
    `leavers`. `broken`: a member has failed. `steps`: the answers so far. `missing`: the voters that each of those who
    have answered cannot reach."""

    number: int
    peers: frozenset[Peer]
    guests: frozenset[Peer]
    leavers: frozenset[Peer]
    broken: bool
    steps: dict[Peer, int] = field(default_factory=dict)
    missing: dict[Peer, frozenset[Peer]] = field(default_factory=dict)
    epoch: int = 0

    @property
    def voters(self) -> frozenset[Peer]:
        return self.peers | self.leavers

    @property
    def proposal(self) -> Proposal:
        return Proposal(self.number, tuple(sorted(self.voters)), self.broken)

    @property
    def members_step(self) -> int:
        """The largest answer of those that are members already."""
        return max((step for peer, step in self.steps.items() if peer not in self.guests), default=0)

    @property
    def cuts(self) -> set[frozenset[Peer]]:
        """The pairs of voters that are not connected."""
        return {frozenset((peer, other)) for peer, others in self.missing.items() for other in others}

    def fewest_to_exclude(self) -> list[Peer]:
        """One peer of each of the `cuts`: a newcomer if there is one, or else the peer with the most cuts."""
        excluded = []
        cuts = self.cuts
        while cuts:
            counts = Counter(peer for cut in cuts for peer in cut)
            *_, peer = max((each in self.guests, count, each in self.leavers, each) for each, count in counts.items())
            excluded.append(peer)
            cuts = {cut for cut in cuts if peer not in cut}
        return excluded

    def asks(self, peer: Peer) -> bool:
        """Whether to ask `peer` now. Members are asked after all newcomers have answered, so none waits for one."""
        return peer in self.guests or (peer in self.voters and self.guests <= self.steps.keys())


class Notifier:
    """A condition variable without a lock."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._waits: list[Future[None]] = []

    async def heard(self) -> None:
        """Wait for the next `ring`."""
        wait = self._loop.create_future()
        self._waits.append(wait)
        await wait

    def ring(self, error: Exception | None = None) -> None:
        """Wake all waiters, raising `error` in them if one is given."""
        waits = self._waits
        self._waits = []
        for wait in waits:
            if wait.done():
                continue
            if error is None:
                wait.set_result(None)
            else:
                wait.set_exception(error)


def first_members(peers: Iterable[Peer], *launch: object) -> Members:
    """The initial membership of an elastic run.

    Args:
        launch: distinguishes this start of `peers` from their earlier ones. Other members may still have the mark of
            those, and an epoch with the same mark counts as the continuation of one's own steps.
    """
    members = tuple(sorted(peers))
    return Members(0, members, 0, mark_of(0, members, *launch))


def without(members: Members, absent: Collection[Peer]) -> Members:
    return replace(members, peers=tuple(peer for peer in members.peers if peer not in absent))


def rank(members: Members) -> tuple[int, int, int]:
    return len(members.peers), members.since, members.mark


def mark_of(epoch: int, *about: object) -> int:
    """A number that identifies a membership, and is larger for a later epoch."""
    return (epoch << 32) + int.from_bytes(hashlib.sha256(repr(about).encode()).digest()[:4], "big")


def listed(members: Members) -> list[Any]:
    return [members.epoch, list(members.peers), members.since, members.mark, *members.bypassed]


def members_of(written: list[Any]) -> Members:
    epoch, peers, since, mark, *bypassed = written
    if not all(type(number) is int for number in (epoch, since, mark)) or not all(type(p) is str for p in peers):
        raise ValueError("not members")
    if not all(peer in peers for peer in bypassed):
        raise ValueError("not members")
    return Members(epoch, tuple(peers), since, mark, tuple(bypassed))
