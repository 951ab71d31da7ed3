"""What one peer of an open run knows of the others, and what it has told them; see `shoal.runtime.worlds.roster`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from shoal.core.world import Members, Peer
from shoal.runtime.worlds.ballot import rank


@dataclass(slots=True)
class PeerView:
    """Args:
    members: the newest that I know to be one of; None before I am let in.
    here: whom I am connected to, and me.
    elsewhere: peers who are one of others than I, with those who are there.
    guests: who knock.
    anew: members who have died and begun anew: they know of nothing.
    leavers: members who want to leave.
    answered: the epoch of those whom I have answered while I was nowhere a member.
    departs: I want to leave.
    """

    me: Peer
    members: Members | None
    here: set[Peer]
    elsewhere: dict[Peer, Members] = field(default_factory=dict[Peer, Members])
    guests: set[Peer] = field(default_factory=set[Peer])
    anew: set[Peer] = field(default_factory=set[Peer])
    leavers: set[Peer] = field(default_factory=set[Peer])
    answered: int = -1
    departs: bool = False

    def is_member(self, peer: Peer) -> bool:
        return self.members is not None and peer in self.members.peers

    def there(self) -> set[Peer]:
        """The members who take part with me, as far as I know."""
        assert self.members is not None
        return {p for p in self.members.peers if p in self.here and p not in self.elsewhere and p not in self.anew}

    def first(self) -> Peer:
        """Of those: who asks where there is something to agree on."""
        there = self.there()
        return min(there - self.leavers or there)

    def preferred(self) -> Members | None:
        """Members that I would rather be one of than of mine."""
        reachable = [theirs for theirs in self.elsewhere.values() if {*theirs.peers} <= self.here]
        best = max(reachable, key=rank, default=None)
        if best is None or self.departs:
            return None
        if self.members is not None and (len(self.there()), self.members.since, self.members.mark) >= rank(best):
            return None
        return best

    def knocks(self, peer: Peer, does: bool) -> None:
        """Whether `peer` wants to be let in, which only those can want who are outside."""
        outside = not self.is_member(peer) or peer in self.anew
        (self.guests.add if does and outside else self.guests.discard)(peer)

    def unknown_to(self, peer: Peer) -> set[Peer]:
        """Whose addresses `peer` may not know: those of newcomers, and to a newcomer everybody's."""
        members = () if self.members is None or self.is_member(peer) else self.members.peers
        return {*self.guests, *members} - {peer}

    def gone(self, peer: Peer) -> None:
        """I am not connected to `peer` any more."""
        self.here.discard(peer)
        self.guests.discard(peer)
        self.elsewhere.pop(peer, None)

    def adopt(self, members: Members) -> None:
        """These are the newest."""
        self.members = members
        self.guests -= set(members.peers)
        self.anew = set()
        self.leavers &= {*members.peers}
        self.elsewhere = {p: theirs for p, theirs in self.elsewhere.items() if p not in members.peers}


class Notes:
    """What I tell the others, each thing once, and whether what they tell me is new.

    Args:
        tell: sends a note to a peer that I am connected to.
        address: how others reach me at the moment.
        on_address: told how a peer can be reached.
    """

    def __init__(
        self, me: Peer, tell: Callable[[Peer, str], None], address: Callable[[], str], on_address: Callable[..., None]
    ) -> None:
        self._me, self._tell, self._address, self._on_address = me, tell, address, on_address
        self._said = 0
        self._told: dict[Peer, str] = {}  # what each was told last
        self._heard: dict[Peer, int] = {}
        self._addresses: dict[Peer, str] = {}

    def begin(self, peer: Peer) -> None:
        """`peer` and I are connected anew."""
        self._heard.pop(peer, None)
        self._told.pop(peer, None)

    def again(self, *peers: Peer) -> None:
        """Say everything once more: to these; without any to all."""
        for peer in peers or [*self._told]:
            self._told.pop(peer, None)

    def say(self, to: Peer, note: Mapping[str, Any]) -> None:
        text = json.dumps(note)
        if self._told.get(to) != text:
            self._told[to] = text
            self._said += 1
            self._tell(to, json.dumps({"n": self._said, **note}))

    def is_new(self, peer: Peer, number: int) -> bool:
        if number <= self._heard.get(peer, 0):
            return False
        self._heard[peer] = number
        return True

    def learn(self, peer: Peer, where: Mapping[Peer, str], here: Iterable[Peer]) -> None:
        """`peer` says where others are. Of those who are `here` only they themselves know."""
        for other, address in where.items():
            if other != self._me and self._addresses.get(other) != address and (other == peer or other not in here):
                self._addresses[other] = address
                self._on_address(other, address)

    def where(self, peers: Iterable[Peer]) -> dict[Peer, str]:
        """The addresses of `peers`, and mine, as far as they are known."""
        found = {p: self._addresses.get(p, "") for p in sorted(peers)} | {self._me: self._address()}
        return {peer: address for peer, address in found.items() if address}
