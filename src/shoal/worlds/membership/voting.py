"""One peer's part in ballots, as coordinator and as voter; see `shoal.worlds.membership.roster`."""

from __future__ import annotations

from asyncio import AbstractEventLoop
from collections.abc import Callable, Iterable

from shoal.core.world import Members, Peer
from shoal.worlds.membership.ballot import Ballot, Notifier, Proposal, mark_of
from shoal.worlds.membership.peer_view import PeerView
from shoal.worlds.membership.progress import NOBODY, Progress

GATHER_S = 0.05
"""How long the coordinator waits for further newcomers: after a partition, peers return one after another."""
GUEST_S = 1.0
LONGEST_GUEST_S = 8.0
"""Time limit for a newcomer's answer. It doubles each time that it is missed, since the link may be that slow."""
CUT_S = 2.0
"""How long a ballot waits for two members to connect again, as they mostly do through a third."""
MOST_STEPS_BEHIND = 1
"""Members that are further behind a newcomer, after a partition, abort their step and skip to the newcomer's."""


class Voting:
    """The ballot that a peer coordinates, and the proposals that it has to answer.

    Args:
        patience: seconds after which a peer that does not answer a ballot counts as failed.
        notify: sends this peer's state to another, with its answer to that peer's ballot if one is given.
        adopt: called with a decision.
        lost: called with a peer that has not answered, and the reason.
        consider: advances the protocol after a timer.
    """

    def __init__(
        self,
        loop: AbstractEventLoop,
        me: Peer,
        progress: Progress,
        changed: Notifier,
        *,
        patience: float,
        notify: Callable[..., None],
        adopt: Callable[[Members], None],
        lost: Callable[[Peer, str], None],
        consider: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._me = me
        self._progress = progress
        self._changed = changed
        self._patience = patience
        self._notify = notify
        self._adopt = adopt
        self._lost = lost
        self._consider = consider
        self._number = 0
        self._gathered = False
        self._guest_s = GUEST_S
        self._over = False

    def start(self, view: PeerView) -> None:
        self._view = view
        self.ballot: Ballot | None = None
        self.proposals: dict[Peer, Proposal] = {}
        self.promised: Peer | None = None  # the coordinator that this peer has answered
        self.renewing = False  # a peer has requested a new epoch, even with the same members

    def conclude(self) -> None:
        """Forget the requests and promises that a decision has settled."""
        self._guest_s = GUEST_S
        self.renewing = False
        self.proposals = {}
        self.promised = None

    def close(self) -> None:
        self._over = True

    def settle(self) -> None:
        """If the membership must change, start a ballot or notify the coordinator."""
        assert self._view.members is not None
        there = self._view.there()
        guests = self._view.admissible()
        peers = frozenset(there - self._view.leavers) | guests
        leavers = frozenset(there & self._view.leavers)
        broken = bool(self._progress.torn)
        if not broken and not self.renewing and peers == set(self._view.members.peers):
            self.put(None)
            return
        first = self._view.first()
        if first != self._me:
            self.put(None)
            if first not in self.proposals:  # or else the answer tells it everything
                self._notify(first)
        elif self.ballot is None or (self.ballot.peers, self.ballot.leavers) != (peers, leavers):
            if guests and not broken and not self._gathered:
                self._loop.call_later(GATHER_S, self._gather)
                return
            self._number += 1
            self.put(Ballot(self._number, peers, guests, leavers, broken))

    def _gather(self) -> None:
        self._gathered = True
        self._consider()
        self._gathered = False

    def put(self, ballot: Ballot | None) -> None:
        """Replace the current ballot; None withdraws it."""
        before = self.ballot
        self.ballot = ballot
        if before is ballot:
            return
        voters = {peer for each in (before, ballot) if each is not None for peer in each.voters}
        for peer in sorted(voters - {self._me}):
            self._notify(peer)
        self.proposals.pop(self._me, None)
        if ballot is not None:
            if ballot.asks(self._me):
                self.proposals[self._me] = ballot.proposal
            if ballot.guests:
                self._loop.call_later(self._guest_s, self._give_up_guests, ballot)
            self._loop.call_later(self._patience, self._give_up, ballot)
        if self.promised == self._me and self._me not in self.proposals:
            self.promised = None
            self._changed.ring()

    def _give_up(self, ballot: Ballot) -> None:
        """Treat the peers that have not answered as failed."""
        if self.ballot is ballot and not self._over:
            for peer in sorted(ballot.voters - ballot.steps.keys() - {self._me}):
                self._lost(peer, f"did not answer for {self._patience:g} s")

    def _give_up_guests(self, ballot: Ballot) -> None:
        """Drop the newcomers that have not answered; they may ask again."""
        if self.ballot is ballot and not self._over:
            if late := ballot.guests - ballot.steps.keys():
                self._view.guests -= late
                self._guest_s = min(LONGEST_GUEST_S, 2 * self._guest_s)
            self._consider()

    def answer(self) -> None:
        """Answer the rightful coordinator's ballot; after a failure, only once local work has stopped."""
        wanted = self._view.preferred()
        knows_coordinator = wanted is None and self._view.members is not None
        coordinators = [self._view.first()] if knows_coordinator else sorted(self.proposals)
        for peer in coordinators:
            proposal = self.proposals.get(peer)
            if proposal is None or (wanted is not None and peer not in wanted.peers):
                continue
            if self._progress.is_bypass_ahead and not proposal.broken:  # or only some members might enter that epoch
                return
            if self._progress.current is not None and (proposal.broken or not self._view.is_member(peer)):
                self._progress.interrupt(
                    peer, "has lost a member" if self._view.is_member(peer) else "takes this peer in"
                )
                if not self._progress.stopped:
                    return
            self.promised = peer
            if self._view.members is None and wanted is not None:
                self._view.answered = wanted.epoch
            missing = sorted(set(proposal.peers) - self._view.here)
            if peer == self._me:
                self.answered(peer, proposal.number, self._progress.begun, missing, 0)
            else:
                self._notify(peer, {"number": proposal.number, "step": self._progress.begun, "missing": missing})
            return

    def answered(self, peer: Peer, number: int, step: int, missing: Iterable[Peer], epoch: int) -> None:
        ballot = self.ballot
        if ballot is None or ballot.number != number or self._view.members is None or peer not in ballot.voters:
            return
        was_complete = len(ballot.steps) == len(ballot.voters)
        ballot.missing[peer] = ballot.voters.intersection(missing)
        if guests := ballot.guests.intersection(ballot.fewest_to_exclude()):
            self._defer(guests)
            return
        before = ballot.asks(self._me)
        ballot.steps[peer] = step
        ballot.epoch = max(ballot.epoch, epoch)
        if ballot.asks(self._me) and not before:
            self.proposals[self._me] = ballot.proposal
            for other in sorted(ballot.voters - {self._me}):
                self._notify(other)
        if len(ballot.steps) < len(ballot.voters):
            return
        if ballot.cuts:  # both ends have answered, so neither has failed
            if not was_complete:
                self._loop.call_later(CUT_S, self._exclude_members, ballot)
            return
        since = max(ballot.steps.values())
        if not ballot.broken and since > ballot.members_step + MOST_STEPS_BEHIND:
            self._progress.tear(NOBODY, "is behind the peers that it takes in")  # or they would wait for those steps
            self.put(None)
            return
        if self._progress.coming and not ballot.broken:
            since = max(since, self._progress.coming[-1].since + 1)
        epoch = max(ballot.epoch, self._view.members.epoch) + 1
        peers = tuple(sorted(ballot.peers))
        mark = mark_of(epoch, peers, since, self._me) if ballot.broken else self._view.members.mark
        self.ballot = None
        recipients = ballot.voters | {*self._view.members.peers}  # a dropped member may still be waiting
        self._adopt(Members(epoch, peers, since, mark))
        for other in sorted(recipients - {self._me}):
            self._notify(other)

    def _defer(self, guests: frozenset[Peer]) -> None:
        """Withdraw the ballot, and leave out these newcomers for a while, which are not connected to all others."""
        view = self._view
        view.excluded |= guests
        self._loop.call_later(self._guest_s, self._reconsider, view, guests)
        self._guest_s = min(LONGEST_GUEST_S, 2 * self._guest_s)
        self.put(None)

    def _reconsider(self, view: PeerView, guests: frozenset[Peer]) -> None:
        view.excluded -= {guest for guest in guests if not view.is_member(guest) or guest in view.restarted}
        self._consider()

    def _exclude_members(self, ballot: Ballot) -> None:
        """Treat one member of each pair that is still not connected as failed."""
        if self.ballot is ballot and not self._over:
            for peer in ballot.fewest_to_exclude():
                self._view.excluded.add(peer)
                self._progress.tear(peer, "does not reach all members")
            self.put(None)
            self._consider()
