"""The membership protocol of an elastic run. It has no fixed coordinator.

Every peer knows its newest `Members` and the peers that it is connected to. When the two differ, the first reachable
member coordinates a *ballot*: every peer answers with the first step that it has not begun, and the new membership
starts at the largest answer. If the coordinator fails, the next member starts a new ballot.

* **Join or leave**: each peer answers at once, while it trains, and promises to begin no later step before the
  decision. All reach the agreed step, since none stopped before it, so training does not pause.
* **Failure**: work that involves the failed member cannot finish. Each peer aborts its attempt and then answers. The
  new membership gets a new `mark`, which filters out the messages of the aborted attempt.
* **Partition**: each side treats the other as failed and continues. When they reconnect, they see that their
  memberships differ, and the peers of the smaller side join the larger one as newcomers.
* **Stalled link**: a ballot would wait for that link, so one member decides on an epoch that *bypasses* the peers
  behind it. No ballot can be decided meanwhile, since it would need that member's answer, and `BypassVotes` keep any
  other member from doing the same.

A newcomer is admitted once it is ready for its first step and connected to all members, so nobody waits while it loads.
Every message carries the sender's newest membership, so a decision spreads even if its coordinator failed after telling
only some peers. A newcomer that finds no member waits for one and then gives up, unless it is a *founder*, which
continues alone.

This is a state machine without I/O: the world reports events to it and sends its messages.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import asdict
from typing import Any

from shoal.core.world import Members, Peer
from shoal.errors import FINISHED, Late, PeerLost, UserError
from shoal.runtime.worlds.membership.ballot import (
    Ballot,
    Notifier,
    Proposal,
    first_members,
    listed,
    mark_of,
    members_of,
    without,
)
from shoal.runtime.worlds.membership.bypass_votes import BypassVotes
from shoal.runtime.worlds.membership.peer_view import NoteChannel, PeerView, read_note

NOBODY = ""
"""Stands for the failed peer when an attempt was aborted although all members are connected."""
GATHER_S = 0.05
"""How long the coordinator waits for further newcomers: after a partition, peers return one after another."""
ALONE_S = 5.0
"""How long a founder looks for members, and any newcomer does after the last member has finished."""
DIAL_S = 60.0
"""How long other newcomers wait for a member to answer."""
GUEST_S = 1.0
LONGEST_GUEST_S = 8.0
"""Time limit for a newcomer's answer. It doubles each time that it is missed, since the link may be that slow."""
READMISSION_S = 3.0
"""A peer that has aborted its step to join other members, but too late for their ballot, waits so long for the next."""
REMIND_S = 0.5
"""Retransmission interval while a change is undecided."""
BACKOFF = (2, 6, 14)
"""After a failure, notes are repeated only after these intervals and multiples of the last. The cause may be a link so
slow that the repetitions would fill it."""


class Roster:
    """One peer's state in the membership protocol.

    Args:
        members: the initial membership, including `me`; None when joining a run in progress.
        send: sends a message to a connected peer.
        on_broken: called with the failed peer and the reason when the steps in progress cannot finish.
        patience: seconds after which a peer that does not answer a ballot counts as failed.
        welcome: seconds within which this peer must be admitted.
        address: returns this peer's current address, which is sent to the others.
        on_address: called with another peer and its address.
        siblings: the other workers of this peer's host, which are admitted together with it.
        founder: although it joins, this peer may begin a membership of its own.
    """

    def __init__(
        self,
        loop: AbstractEventLoop,
        me: Peer,
        members: Members | None,
        *,
        send: Callable[[Peer, str], None],
        on_broken: Callable[[Peer, str], None],
        patience: float,
        welcome: float,
        address: Callable[[], str] = str,
        on_address: Callable[[Peer, str], None] = lambda peer, address: None,
        siblings: Iterable[Peer] = (),
        founder: bool = False,
    ) -> None:
        self.founder = founder or members is not None
        self._loop = loop
        self._me = me
        self._on_broken = on_broken
        self._patience = patience
        self._welcome = welcome
        self._siblings = sorted(siblings)
        self._notes = NoteChannel(me, send, address, on_address)
        self._number = 0
        self._gathered = False
        self._guest_s = GUEST_S
        self._reminding = False
        self._over = False
        self._finished: Peer | None = None  # the member that has most recently exited normally
        self._unreached = set[Peer]()  # members that this peer has lost, and that may still be running
        self._changed = Notifier(loop)
        self._start(PeerView(me, members, {me}, preparing=True))

    def _start(self, view: PeerView) -> None:
        self._view = view
        self._current = view.members  # the membership of the step in progress
        self._coming: list[Members] = []  # agreed memberships whose first step is still ahead
        self._torn: dict[Peer, str] = {}  # members that have failed since the newest decision → the reason
        self._torn_reminders = 0  # reminders since the first of these failures
        self._begun = 0  # the first step that this peer has not begun
        self._stopped = True  # no step is in progress or promised
        self._interrupted: tuple[Peer, str] | None = None  # set when the work begun under `_current` cannot finish
        self._ballot: Ballot | None = None
        self._proposals: dict[Peer, Proposal] = {}
        self._promised: Peer | None = None  # the coordinator that this peer has answered
        self._renewing = False  # a peer has requested a new epoch, even with the same members
        self._votes = BypassVotes()
        self._alone_s = 0.0  # for how long this newcomer has been connected to no member

    # ------------------------------------------------------------------------------------- called for the worker

    @property
    def here(self) -> set[Peer]:
        """The connected peers, including this one."""
        return self._view.here

    @property
    def members(self) -> Members | None:
        """The newest membership known to include this peer; None before it has joined."""
        return self._view.members

    @property
    def interrupted(self) -> tuple[Peer, str] | None:
        """The failed peer and the reason, if the work in progress cannot finish."""
        return self._interrupted

    async def begin(self, t: int) -> Members | None:
        """The members of step `t`, while other work may be in progress. None after a failure: call `stop` then."""
        while self._interrupted is None:
            if self._promised is None or t < self._begun:
                return self._enter(t)
            await self._changed.heard()
        return None

    async def stop(self, t: int) -> Members:
        """With no local work in progress, wait for agreement and return the members of the next step `t`.

        Raises:
            Late: no agreement was reached in time.
        """
        self._stopped = True
        self._view.preparing = False
        seconds = self._welcome if self.members is None else 3 * self._patience
        late = Late("anyone", t, f"no agreement on the membership within {seconds:g} s")
        timer = self._loop.call_later(seconds, self._changed.ring, late)
        if self._interrupted is not None:
            self._begun = min(self._begun, t)
        self._consider()
        try:
            await self._await_readmission()
            while self.members is None or self._torn or (self._promised is not None and t >= self._begun):
                if self._view.departs and (self.members is None or self._torn):
                    return Members(0, tuple(sorted(self.here - {self._me})))  # nothing to hand over: just leave
                await self._changed.heard()
        finally:
            timer.cancel()
        self._stopped = False
        self._interrupted = None
        if self._current is None or (self._coming and self._coming[0].mark != self._current.mark):
            self._current = self._coming.pop(0)
        return self._enter(t)

    async def _await_readmission(self) -> None:
        """Another step alone would make this peer miss the next ballot too."""
        if self._interrupted is None or self._view.preferred() is None:
            return
        deadline = self._loop.time() + READMISSION_S
        self._loop.call_at(deadline + GATHER_S, self._changed.ring)  # a timer may fire a little early
        while self._loop.time() < deadline and self._view.preferred() is not None and not self._view.departs:
            await self._changed.heard()

    def _enter(self, t: int) -> Members:
        while self._coming and self._coming[0].since <= t:
            self._current = self._coming.pop(0)
        assert self._current is not None
        begins_with = max(t, self._current.since)  # a newcomer skips the steps before its membership
        self._begun = max(self._begun, begins_with + 1)
        return self._current

    def depart(self) -> None:
        """Ask to leave the run."""
        self._view.departs = True
        if self.members is not None:
            self._view.leavers.add(self._me)
        self._consider()
        self._changed.ring()

    def rejoin(self) -> None:
        """Give up the membership and become a newcomer again."""
        view = self._view
        self._start(PeerView(self._me, None, view.here, elsewhere=view.elsewhere, departs=view.departs))
        for peer in sorted(self.here):
            self._notify(peer)
        self._consider()

    def renew(self) -> int | None:
        """Request a new epoch. Returns its first step, once one is agreed."""
        if not self._coming and not self._renewing:
            self._renewing = True
            self._consider()
        return self._coming[0].since if self._coming else None

    def bypass(self, peers: Collection[Peer], voters: Sequence[Peer]) -> bool:
        """As `World.bypass`."""
        if not self._may_bypass(peers) or not self._votes.propose(self._me, peers, voters):
            return False
        if not self._bypass_if_carried():
            for voter in filter(self._votes.asks, voters):
                self._notify(voter)
        return True

    def _may_bypass(self, peers: Collection[Peer]) -> bool:
        members = self.members
        if members is None or self._coming or self._interrupted or self._promised not in (None, self._me):
            return False
        return {self._me, *peers} <= {*members.peers}

    def _bypass_if_carried(self) -> bool:
        members = self.members
        if members is None or not self._votes.is_carried or not self._may_bypass(self._votes.peers):
            return False
        bypassed = {*members.bypassed, *self._votes.peers}
        epoch = members.epoch + 1
        since = max(members.since, self._begun - 1)
        mark = mark_of(epoch, members.peers, since, self._me)
        self._adopt(Members(epoch, members.peers, since, mark, tuple(sorted(bypassed))))
        for peer in members.peers:
            self._notify(peer)
        return True

    @property
    def _is_bypass_ahead(self) -> bool:
        """Whether the next epoch is that of a `bypass`, and nothing has failed since."""
        return bool(self._coming and self._coming[0].bypassed and not self._torn)

    def change_agreed(self) -> bool:
        """Whether a new membership begins with a step that is still ahead."""
        return bool(self._coming)

    def close(self) -> None:
        """Stop taking part in the protocol."""
        self._over = True

    # ---------------------------------------------------------------------------------------- events from the world

    def met(self, peer: Peer) -> None:
        """Handle a new connection to `peer`."""
        self.here.add(peer)
        self._finished = None
        self._unreached.discard(peer)
        self._notes.begin(peer)
        self._notify(peer)
        self._consider()

    def lost(self, peer: Peer, why: str) -> None:
        """Handle the failure of the connection to `peer`; messages in flight are lost."""
        if self._view.is_member(peer) or peer in self._view.elsewhere:
            self._unreached.add(peer)
        self._view.gone(peer)
        self._proposals.pop(peer, None)
        self._tear(peer, why)
        if self._promised == peer:
            self._promised = None
        if self._ballot is not None and peer in self._ballot.voters:
            self._put(None)
        self._consider()
        self._changed.ring()

    def missed(self, peer: Peer, why: str) -> None:
        """Handle a wait for `peer` that failed, for whatever reason."""
        if self._is_bypass_ahead:  # that has ended the wait
            return
        self._tear(peer, why)
        if self._interrupted is None:  # no longer a member, but the others must learn that this peer has stopped
            self._tear(NOBODY, f"{peer!r} {why}")
        self._consider()

    def ended(self, peer: Peer, why: str) -> None:
        """Handle the normal exit of `peer`. Peers that still need it notice when they wait for it."""
        if self._view.is_member(peer) or peer in self._view.elsewhere:
            self._finished = peer
        self._view.gone(peer)
        self._consider()

    def take(self, peer: Peer, text: str) -> None:
        """Handle a protocol message from `peer`.

        Raises:
            ValueError, TypeError, LookupError: it is malformed.
        """
        note = read_note(text)
        if self._over or peer not in self.here or not self._notes.is_new(peer, note["n"]):
            return
        self._notes.learn(peer, note["where"], self.here)
        reported = None if note["members"] is None else members_of(note["members"])
        self._compare(peer, reported, note["absent"])
        if reported is not None and reported == self.members:
            self._view.leavers |= set(note["leavers"])
            self._renewing |= bool(note["renew"])
            for other, why in note["torn"].items():
                # The sender waits for a ballot, also if it has lost a former member that only it still needed.
                is_known = other != self._me and self._is_needed(other)
                self._tear(other if is_known else NOBODY, f"{why} (says {peer!r})")
        if reported is None and self._view.was_just_admitted(peer, note["answered"]):
            self._notify(peer)
            return
        if reported is None and self._view.is_member(peer):
            self._view.restarted.add(peer)
            self._tear(peer, "was relaunched")
        elif reported is not None:
            self._view.restarted.discard(peer)
        self._view.knocks(peer, bool(note["knocks"]), note["with"])
        if peer in self._view.guests and self._view.may_have_used_mark(reported):
            self._tear(NOBODY, f"{peer!r} returns from before a restart")  # so that the next epoch has a new mark
        if not self._view.is_member(peer):
            self._notify(peer)  # its view of this membership may be outdated, so that it asks the wrong coordinator
        if (proposal := note["ask"]) is not None and not self._view.precedes_bypass(reported):
            self._notes.again(peer)  # a repeated request means that the answer was missed
            self._proposals[peer] = Proposal(proposal["number"], tuple(proposal["peers"]), proposal["broken"])
        else:
            self._proposals.pop(peer, None)
            if self._promised == peer:
                self._promised = None
                self._changed.ring()
        if (answer := note["here"]) is not None:
            epoch = 0 if reported is None else reported.epoch
            self._answered(peer, answer["number"], answer["step"], answer["missing"], epoch)
        if reported is not None and reported == self.members:
            self._vote(peer, is_asking=bool(note["bypasses"]), is_backing=bool(note["backs"]))
        self._consider()

    def _vote(self, peer: Peer, *, is_asking: bool, is_backing: bool) -> None:
        """Handle the request of `peer` for this member's vote on a bypass, or its own vote."""
        if is_asking and self._votes.backed is None:
            self._votes.backed = peer
            self._notify(peer)
        if is_backing and peer not in self._votes.supporters:
            self._votes.supporters.add(peer)
            self._bypass_if_carried()

    # -------------------------------------------------------------------------------------------------- agreeing

    def _consider(self) -> None:
        """Advance the protocol after any change of state."""
        if self._over or (self.members is not None and self._me not in self.members.peers):
            return
        if (wanted := self._view.preferred()) is not None:
            self._put(None)
            for peer in sorted({*wanted.peers} - self._proposals.keys()):  # ask to join, or else answer
                self._notify(peer)
        elif self.members is not None:
            self._settle()
        self._answer()
        if not self._reminding and self._is_open():
            self._reminding = True
            self._loop.call_later(REMIND_S, self._remind)

    def _settle(self) -> None:
        """If the membership must change, start a ballot or notify the coordinator."""
        assert self.members is not None
        there = self._view.there()
        guests = self._view.admissible()
        peers = frozenset(there - self._view.leavers) | guests
        leavers = frozenset(there & self._view.leavers)
        broken = bool(self._torn)
        if not broken and not self._renewing and peers == set(self.members.peers):
            self._put(None)
            return
        first = self._view.first()
        if first != self._me:
            self._put(None)
            if first not in self._proposals:  # or else the answer tells it everything
                self._notify(first)
        elif self._ballot is None or (self._ballot.peers, self._ballot.leavers) != (peers, leavers):
            if guests and not broken and not self._gathered:
                self._loop.call_later(GATHER_S, self._gather)
                return
            self._number += 1
            self._put(Ballot(self._number, peers, guests, leavers, broken))

    def _gather(self) -> None:
        self._gathered = True
        self._consider()
        self._gathered = False

    def _put(self, ballot: Ballot | None) -> None:
        """Replace the current ballot; None withdraws it."""
        before = self._ballot
        self._ballot = ballot
        if before is ballot:
            return
        voters = {peer for each in (before, ballot) if each is not None for peer in each.voters}
        for peer in sorted(voters - {self._me}):
            self._notify(peer)
        self._proposals.pop(self._me, None)
        if ballot is not None:
            if ballot.asks(self._me):
                self._proposals[self._me] = ballot.proposal
            if ballot.guests:
                self._loop.call_later(self._guest_s, self._give_up_guests, ballot)
            self._loop.call_later(self._patience, self._give_up, ballot)
        elif self._promised == self._me:
            self._promised = None
            self._changed.ring()

    def _give_up(self, ballot: Ballot) -> None:
        """Treat the peers that have not answered as failed."""
        if self._ballot is ballot and not self._over:
            for peer in sorted(ballot.voters - ballot.steps.keys() - {self._me}):
                self.lost(peer, f"did not answer for {self._patience:g} s")

    def _give_up_guests(self, ballot: Ballot) -> None:
        """Drop the newcomers that have not answered; they may ask again."""
        if self._ballot is ballot and not self._over:
            if late := ballot.guests - ballot.steps.keys():
                self._view.guests -= late
                self._guest_s = min(LONGEST_GUEST_S, 2 * self._guest_s)
            self._consider()

    def _answer(self) -> None:
        """Answer the rightful coordinator's ballot; after a failure, only once local work has stopped."""
        wanted = self._view.preferred()
        knows_coordinator = wanted is None and self.members is not None
        coordinators = [self._view.first()] if knows_coordinator else sorted(self._proposals)
        for peer in coordinators:
            proposal = self._proposals.get(peer)
            if proposal is None or (wanted is not None and peer not in wanted.peers):
                continue
            if self._is_bypass_ahead and not proposal.broken:  # or only some members might enter that epoch
                return
            if self._current is not None and (proposal.broken or not self._view.is_member(peer)):
                self._interrupt(peer, "has lost a member" if self._view.is_member(peer) else "takes this peer in")
                if not self._stopped:
                    return
            self._promised = peer
            if self.members is None and wanted is not None:
                self._view.answered = wanted.epoch
            missing = sorted(set(proposal.peers) - self.here)
            if peer == self._me:
                self._answered(peer, proposal.number, self._begun, missing, 0)
            else:
                self._notify(peer, {"number": proposal.number, "step": self._begun, "missing": missing})
            return

    def _answered(self, peer: Peer, number: int, step: int, missing: Iterable[Peer], epoch: int) -> None:
        ballot = self._ballot
        if ballot is None or ballot.number != number or self.members is None or peer not in ballot.voters:
            return
        if missing:
            self._part(peer, missing)
            return
        before = ballot.asks(self._me)
        ballot.steps[peer] = step
        ballot.epoch = max(ballot.epoch, epoch)
        if ballot.asks(self._me) and not before:
            self._proposals[self._me] = ballot.proposal
            for other in sorted(ballot.voters - {self._me}):
                self._notify(other)
        if len(ballot.steps) < len(ballot.voters):
            return
        since = max(ballot.steps.values())
        if self._coming and not ballot.broken:
            since = max(since, self._coming[-1].since + 1)
        epoch = max(ballot.epoch, self.members.epoch) + 1
        peers = tuple(sorted(ballot.peers))
        mark = mark_of(epoch, peers, since, self._me) if ballot.broken else self.members.mark
        self._ballot = None
        recipients = ballot.voters | {*self.members.peers}  # a dropped member may still be waiting
        self._adopt(Members(epoch, peers, since, mark))
        for other in sorted(recipients - {self._me}):
            self._notify(other)

    def _part(self, peer: Peer, missing: Iterable[Peer]) -> None:
        """`peer` cannot reach `missing`: exclude one peer of each such pair, preferably a newcomer."""
        for other in missing:
            out = next((p for p in (peer, other) if p in self._view.guests), max(peer, other))
            if out in self._view.guests:
                self._view.guests.discard(out)  # it will ask again
            elif out != self._me:
                self._tear(out, f"does not reach {min(peer, other)!r}")
                self._view.elsewhere[out] = Members(0, (out,))
        self._put(None)

    # --------------------------------------------------------------------------------------------------- members

    def _adopt(self, members: Members) -> None:
        """Make `members` the newest membership."""
        self._put(None)
        before = self.members
        self._view.adopt(members)
        if before is None or members.mark != before.mark:
            self._coming = []
        self._coming.append(members)
        self._torn = {}
        self._torn_reminders = 0
        self._guest_s = GUEST_S
        self._renewing = False
        self._votes = BypassVotes()
        self._proposals = {}
        self._promised = None
        if self._current is not None and members.mark != self._current.mark:
            self._interrupt(members.leader if members.peers else self._me, "takes this peer in")
            for peer in sorted(self.here - {*members.peers}):  # one that is departing may wait for the aborted work
                self._notify(peer)
        if self._me in members.peers:
            for peer in members.peers:
                if peer not in self.here:
                    self._tear(peer, "is not connected")
        self._changed.ring()

    def _compare(self, peer: Peer, reported: Members | None, absent: Collection[Peer]) -> None:
        """Reconcile the newest membership that `peer` reports with the local one."""
        local = self.members
        if reported is None or reported == local:
            self._view.elsewhere.pop(peer, None)
        elif reported.epoch > (self._view.answered if local is None else local.epoch) and (
            (self._me in reported.peers and (local is not None or self._view.answered >= 0)) or self._view.departs
        ):
            self._view.elsewhere.pop(peer, None)
            self._adopt(reported)
        elif local is not None and reported.epoch < local.epoch and (peer in local.peers or self._me in reported.peers):
            self._view.elsewhere.pop(peer, None)
            self._notify(peer)  # its membership is outdated
        elif self._view.elsewhere.get(peer) != (reachable := without(reported, absent)):
            self._view.elsewhere[peer] = reachable
            self._tear(peer, "takes part in another run of these members")
            self._notify(peer)

    def _is_needed(self, peer: Peer) -> bool:
        """Whether `peer` is a member, or is leaving but still part of the step in progress."""
        return self._view.is_member(peer) or (self._current is not None and peer in self._current.peers)

    def _tear(self, peer: Peer, why: str) -> None:
        """Record the failure of `peer`, if it is needed."""
        if (peer == NOBODY or self._is_needed(peer)) and peer != self._me and peer not in self._torn:
            self._torn[peer] = why
            self._interrupt(peer, why)
            self._changed.ring()

    def _interrupt(self, peer: Peer, why: str) -> None:
        if self._interrupted is None and self._current is not None:
            self._interrupted = peer, why
            if not self._stopped:
                self._on_broken(peer, why)
            self._changed.ring()

    # ----------------------------------------------------------------------------------------------------- notes

    def _is_open(self) -> bool:
        """Whether any change is undecided."""
        return bool(
            self.members is None
            or self._torn
            or self._renewing
            or self._view.guests
            or self._view.leavers
            or self._ballot is not None
            or self._promised is not None
            or self._view.elsewhere
        )

    def _remind(self) -> None:
        self._reminding = False
        if self._over or not self._is_open():
            return
        if self.members is None:
            self._await_members()
        self._torn_reminders += bool(self._torn)
        if not self._torn or self._torn_reminders in BACKOFF or self._torn_reminders % BACKOFF[-1] == 0:
            self._repeat()
        self._consider()

    def _repeat(self) -> None:
        self._notes.again()
        recipients = set(self._view.elsewhere)
        if self._ballot is not None:
            recipients |= self._ballot.voters
        for peer in sorted(recipients - {self._me}):
            self._notify(peer)

    def _await_members(self) -> None:
        """End a newcomer's wait if no member is connected. Time is counted in reminders, which a suspension stops."""
        self._alone_s = 0.0 if self._view.elsewhere else self._alone_s + REMIND_S
        if self._alone_s < ALONE_S:
            return
        if self.founder:
            if all(self._me < sibling for sibling in self._siblings):
                self._adopt(first_members([self._me]))
                for peer in sorted(self.here):
                    self._notify(peer)
        elif self._finished is not None and not self._unreached:
            self._changed.ring(PeerLost(self._finished, 0, f"{FINISHED}, and nobody else is in the run"))
        elif self._alone_s >= DIAL_S:
            hint = "join again when one of them is running"
            self._changed.ring(UserError(f"no member of the run has answered for {DIAL_S:g} s", hint=hint))

    def _notify(self, to: Peer, here: dict[str, Any] | None = None) -> None:
        if to not in self.here or to == self._me or self._over:
            return
        ballot = self._ballot
        members = self.members
        knocks = self._view.preferred() is not None
        note = {
            "members": None if members is None else listed(members),
            "absent": [] if members is None else sorted({*members.peers} - self._view.there()),
            "knocks": knocks,
            "with": self._siblings if knocks else [],
            "answered": self._view.answered if members is None else -1,
            "torn": self._torn,
            "leavers": sorted(self._view.leavers),
            "renew": self._renewing,
            "bypasses": self._votes.asks(to),
            "backs": self._votes.backed == to,
            "where": self._notes.where(self._view.unknown_to(to)),
            "ask": asdict(ballot.proposal) if ballot is not None and ballot.asks(to) else None,
            "here": here,
        }
        self._notes.send(to, note)
