"""The votes by which only one member may end a membership with a bypass; see `shoal.runtime.worlds.membership.roster`.

A member needs more than half of the voters, or half of them including the first. Any two such groups share a voter,
which backs only one member for as long as the membership lasts.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from shoal.core.world import Peer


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
