"""One peer's view of the membership, and its message channel; see `shoal.worlds.membership.roster`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from shoal.core.world import Members, Peer
from shoal.worlds.membership.ballot import rank

EMPTY_NOTE: Mapping[str, Any] = {
    "members": None,
    "absent": [],
    "unreached": [],
    "knocks": False,
    "with": [],
    "answered": -1,
    "torn": {},
    "leavers": [],
    "renew": False,
    "bypasses": False,
    "backs": False,
    "where": {},
    "ask": None,
    "here": None,
}
"""The fields of a message. Those with these values are not sent, since its link may have become very slow."""


@dataclass(slots=True)
class PeerView:
    """What one peer knows about the others.

    Args:
        members: the newest membership known to include this peer; None before it has joined.
        here: the connected peers, including this one.
        elsewhere: peers that belong to another membership → its reachable members.
        guests: peers that ask to join.
        siblings: guest → the other workers of its host.
        restarted: members that have crashed and restarted without their state.
        excluded: members and guests that this peer leaves out of its ballots, since they do not reach all others.
        shut_out: peers of another membership → the members of this one that they say they cannot reach.
        leavers: members that want to leave.
        answered: the epoch of the membership whose proposal this peer answered before it was a member of any.
        departs: whether this peer wants to leave.
        preparing: whether this peer is still loading. A newcomer does not ask to join meanwhile.
    """

    me: Peer
    members: Members | None
    here: set[Peer]
    elsewhere: dict[Peer, Members] = field(default_factory=dict[Peer, Members])
    guests: set[Peer] = field(default_factory=set[Peer])
    siblings: dict[Peer, set[Peer]] = field(default_factory=dict[Peer, set[Peer]])
    restarted: set[Peer] = field(default_factory=set[Peer])
    excluded: set[Peer] = field(default_factory=set[Peer])
    shut_out: dict[Peer, tuple[Peer, ...]] = field(default_factory=dict[Peer, tuple[Peer, ...]])
    leavers: set[Peer] = field(default_factory=set[Peer])
    answered: int = -1
    departs: bool = False
    preparing: bool = False

    def is_member(self, peer: Peer) -> bool:
        return self.members is not None and peer in self.members.peers

    def was_just_admitted(self, peer: Peer, answered: int) -> bool:
        """Whether `peer`, which reports no membership, has yet to hear of the decision that followed its answer."""
        return self.members is not None and peer in self.there() and 0 <= answered < self.members.epoch

    def precedes_bypass(self, reported: Members | None) -> bool:
        """Whether a peer that has `reported` its membership has yet to hear that a bypass has ended it."""
        members = self.members
        if members is None or reported is None or not members.bypassed:
            return False
        return reported.epoch < members.epoch and self.me in reported.peers

    def there(self) -> set[Peer]:
        """The members that are known to be connected and still in this membership."""
        assert self.members is not None
        return self.here.intersection(self.members.peers) - self.elsewhere.keys() - self.restarted - self.excluded

    def first(self) -> Peer:
        """The coordinator: the first reachable member, preferring one that is not leaving."""
        there = self.there()
        return min(there - self.leavers or there)

    def preferred(self) -> Members | None:
        """Another reachable membership that outranks this peer's own, and that it should therefore join."""
        reachable = [other for other in self.elsewhere.values() if {*other.peers} <= self.here]
        best = max(reachable, key=rank, default=None)
        if best is None or self.departs or (self.preparing and self.members is None):
            return None
        return best if self._is_outranked_by(best) else None

    def unreached(self) -> tuple[Peer, ...]:
        """The peers whose missing connections keep this one from joining the membership that ranks highest. It may
        meanwhile ask a lesser one, which is usually about to join that too."""
        best = max(self.elsewhere.values(), key=rank, default=None)
        if best is None or not self._is_outranked_by(best):
            return ()
        return tuple(peer for peer in best.peers if peer not in self.here)

    def _is_outranked_by(self, other: Members) -> bool:
        return self.members is None or (len(self.there()), self.members.since, self.members.mark) < rank(other)

    def record_unreached(self, peer: Peer, unreached: Iterable[Peer]) -> None:
        """Record what `peer` reports as its `unreached`."""
        if members := tuple(other for other in unreached if self.is_member(other)):
            self.shut_out[peer] = members
        else:
            self.shut_out.pop(peer, None)

    def knocks(self, peer: Peer, does: bool, siblings: Iterable[Peer] = ()) -> None:
        """Record whether `peer` asks to join. Only non-members and restarted members can."""
        outside = not self.is_member(peer) or peer in self.restarted
        if does and outside:
            self.guests.add(peer)
        else:
            self.guests.discard(peer)
        self.siblings[peer] = set(siblings)

    def admissible(self) -> frozenset[Peer]:
        """The guests whose whole host has asked to join, or has joined."""
        guests = self.guests - self.excluded
        ready = guests | self.there()
        return frozenset(guest for guest in guests if self.siblings[guest] <= ready)

    def unknown_to(self, peer: Peer) -> set[Peer]:
        """Peers whose addresses `peer` may lack: all newcomers and, if `peer` is a newcomer, all members."""
        members = () if self.members is None or self.is_member(peer) else self.members.peers
        return {*self.guests, *members} - {peer}

    def gone(self, peer: Peer) -> None:
        """Record that `peer` has disconnected."""
        self.here.discard(peer)
        self.guests.discard(peer)
        self.siblings.pop(peer, None)
        self.elsewhere.pop(peer, None)
        self.shut_out.pop(peer, None)

    def adopt(self, members: Members) -> None:
        """Make `members` the newest membership."""
        if self.members is not None and members.mark != self.members.mark:
            self.leavers &= {self.me}  # another may have been relaunched; if not, it repeats its wish
        self.members = members
        self.guests -= set(members.peers)
        self.restarted = set()
        self.excluded = set()
        self.leavers &= {*members.peers}
        self.elsewhere = {p: other for p, other in self.elsewhere.items() if p not in members.peers}


def read_note(text: str) -> dict[str, Any]:
    """A message of `NoteChannel.send`, with all its fields."""
    return {**EMPTY_NOTE, **json.loads(text)}


class NoteChannel:
    """Numbers the protocol's messages, drops duplicate and stale ones, and spreads peer addresses.

    Args:
        send: sends a message to a connected peer.
        address: returns this peer's current address.
        on_address: called with a peer and its new address.
    """

    def __init__(
        self, me: Peer, send: Callable[[Peer, str], None], address: Callable[[], str], on_address: Callable[..., None]
    ) -> None:
        self._me = me
        self._send = send
        self._address = address
        self._on_address = on_address
        self._number = 0
        self._last_sent: dict[Peer, str] = {}  # the last message to each peer
        self._last_received: dict[Peer, int] = {}  # the number of the newest message from each peer
        self._addresses: dict[Peer, str] = {}

    def begin(self, peer: Peer) -> None:
        """Reset the state for a new connection to `peer`."""
        self._last_received.pop(peer, None)
        self._last_sent.pop(peer, None)

    def again(self, peers: Iterable[Peer]) -> None:
        """Let the next message to these peers through even if it is a duplicate."""
        for peer in peers:
            self._last_sent.pop(peer, None)

    def send(self, to: Peer, note: Mapping[str, Any]) -> None:
        text = json.dumps(note)
        if self._last_sent.get(to) != text:
            self._last_sent[to] = text
            self._number += 1
            filled = {key: value for key, value in note.items() if value != EMPTY_NOTE[key]}
            self._send(to, json.dumps({"n": self._number, **filled}, separators=(",", ":")))

    def is_new(self, peer: Peer, number: int) -> bool:
        if number <= self._last_received.get(peer, 0):
            return False
        self._last_received[peer] = number
        return True

    def learn(self, peer: Peer, where: Mapping[Peer, str], here: Iterable[Peer]) -> None:
        """Record the addresses that `peer` reports. For a peer that is connected (`here`), only its own word counts."""
        for other, address in where.items():
            if other != self._me and self._addresses.get(other) != address and (other == peer or other not in here):
                self._addresses[other] = address
                self._on_address(other, address)

    def where(self, peers: Iterable[Peer]) -> dict[Peer, str]:
        """The known addresses of `peers` and of this peer."""
        addresses = {p: self._addresses.get(p, "") for p in sorted(peers)} | {self._me: self._address()}
        return {peer: address for peer, address in addresses.items() if address}
