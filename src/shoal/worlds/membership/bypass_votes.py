"""The votes by which only one member may end a membership with a bypass; see `shoal.worlds.membership.roster`.

A member needs more than half of the voters, or half of them including the first. Any two such groups share a voter,
which backs only one member for as long as the membership lasts.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

from shoal.core.world import Members, Peer
from shoal.worlds.membership.ballot import mark_of
from shoal.worlds.membership.peer_view import PeerView
from shoal.worlds.membership.progress import Progress
from shoal.worlds.membership.voting import Voting


@dataclass(slots=True)
class BypassVotes:
    """One peer's vote and its own proposal, in one membership.

    Args:
        backed: the member that has its vote.
        peers: those that it proposes to bypass.
        supporters: the members that back it.
    """

    backed: Peer | None = None
    peers: tuple[Peer, ...] = ()
    voters: tuple[Peer, ...] = ()
    supporters: set[Peer] = field(default_factory=set[Peer])

    def propose(self, me: Peer, peers: Collection[Peer], voters: Sequence[Peer]) -> bool:
        """False if the voters beside `peers` are too few, or `me` backs another member."""
        if self.backed not in (None, me) or not _is_quorum({*voters} - {*peers}, voters):
            return False
        self.backed = me
        self.peers = tuple(sorted(peers))
        self.voters = tuple(voters)
        self.supporters.add(me)
        return True

    def asks(self, peer: Peer) -> bool:
        return peer in self.voters and peer not in self.peers

    @property
    def is_carried(self) -> bool:
        return bool(self.peers) and _is_quorum(self.supporters, self.voters)


def _is_quorum(group: Collection[Peer], voters: Sequence[Peer]) -> bool:
    count = sum(voter in group for voter in voters)
    return 2 * count + (voters[0] in group) > len(voters)


class Bypassing:
    """Collects and gives these votes, and begins the epoch of a bypass that is carried.

    Args:
        notify: sends this peer's state to another.
        adopt: called with the membership of that epoch.
    """

    def __init__(
        self,
        me: Peer,
        progress: Progress,
        voting: Voting,
        *,
        notify: Callable[[Peer], None],
        adopt: Callable[[Members], None],
    ) -> None:
        self._me = me
        self._progress = progress
        self._voting = voting
        self._notify = notify
        self._adopt = adopt

    def start(self, view: PeerView) -> None:
        """Begin a membership, in which nobody has voted yet."""
        self._view = view
        self.votes = BypassVotes()

    def propose(self, peers: Collection[Peer], voters: Sequence[Peer]) -> bool:
        """As `World.bypass`."""
        if not self._may_bypass(peers) or not self.votes.propose(self._me, peers, voters):
            return False
        if not self._bypass_if_carried():
            for voter in filter(self.votes.asks, voters):
                self._notify(voter)
        return True

    def _may_bypass(self, peers: Collection[Peer]) -> bool:
        members = self._view.members
        if (
            members is None
            or self._progress.coming
            or self._progress.interrupted
            or self._voting.promised not in (None, self._me)
        ):
            return False
        return {self._me, *peers} <= {*members.peers}

    def _bypass_if_carried(self) -> bool:
        members = self._view.members
        if members is None or not self.votes.is_carried or not self._may_bypass(self.votes.peers):
            return False
        bypassed = {*members.bypassed, *self.votes.peers}
        epoch = members.epoch + 1
        since = max(members.since, self._progress.begun - 1)
        mark = mark_of(epoch, members.peers, since, self._me)
        self._adopt(Members(epoch, members.peers, since, mark, tuple(sorted(bypassed))))
        for peer in members.peers:
            self._notify(peer)
        return True

    def vote(self, peer: Peer, *, is_asking: bool, is_backing: bool) -> None:
        """Handle the request of `peer` for this member's vote on a bypass, or its own vote."""
        if is_asking and self.votes.backed is None:
            self.votes.backed = peer
            self._notify(peer)
        if is_backing and peer not in self.votes.supporters:
            self.votes.supporters.add(peer)
            self._bypass_if_carried()
