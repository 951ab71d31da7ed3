"""The membership protocol of an elastic run. It has no fixed coordinator.

Every peer knows its newest `Members` and the peers that it is connected to. When the two differ, the first reachable
member coordinates a *ballot*: every peer answers with the first step that it has not begun, and the new membership
starts at the largest answer. If the coordinator fails, the next member starts a new ballot.

* **Join or leave**: each peer answers at once, while it trains, and promises to begin no later step before the
  decision. All reach the agreed step, since none stopped before it, so training does not pause.
* **Failure**: work that involves the failed member cannot finish. Each peer aborts its attempt and then answers. The
  new membership gets a new `mark`, which filters out the messages of the aborted attempt.
* **Partition**: each side treats the other as failed and continues. When they reconnect, they see that their
  memberships differ, and the peers of the smaller side join the larger one as newcomers. If they are several steps
  ahead, that is treated as a failure, so that they need not wait for the others to catch up.
* **Cut path**: two members that answer a ballot cannot reach each other. The coordinator treats one of them as failed.
  That one is *shut out*: it sees the others' membership, but joins it only once it reaches all of them.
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
from shoal.errors import Late
from shoal.worlds.membership.ballot import Notifier, Proposal, first_members, listed, members_of, without
from shoal.worlds.membership.bypass_votes import Bypassing
from shoal.worlds.membership.newcomer_wait import NewcomerWait
from shoal.worlds.membership.peer_view import NoteChannel, PeerView, read_note
from shoal.worlds.membership.progress import NOBODY, Progress
from shoal.worlds.membership.voting import GATHER_S, Voting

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
        self.departed = set[Peer]()
        """The peers that have said that they are leaving, and have not connected again."""
        self._loop = loop
        self._me = me
        self._patience = patience
        self._welcome = welcome
        self._siblings = sorted(siblings)
        self._notes = NoteChannel(me, send, address, on_address)
        self._reminding = False
        self._over = False
        self._changed = Notifier(loop)
        self._wait = NewcomerWait()
        self._progress = Progress(me, self._changed, on_broken)
        self._voting = Voting(
            loop,
            me,
            self._progress,
            self._changed,
            patience=patience,
            notify=self._notify,
            adopt=self._adopt,
            lost=self.lost,
            consider=self._consider,
        )
        self._bypassing = Bypassing(me, self._progress, self._voting, notify=self._notify, adopt=self._adopt)
        self._start(PeerView(me, members, {me}, preparing=True))

    def _start(self, view: PeerView) -> None:
        self._view = view
        self._progress.start(view)
        self._voting.start(view)
        self._bypassing.start(view)
        self._wait.alone_s = 0.0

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
    def shut_out(self) -> dict[Peer, tuple[Peer, ...]]:
        """As `World.shut_out`."""
        unreached = self._view.unreached()
        return {self._me: unreached} if unreached else dict(self._view.shut_out)

    @property
    def interrupted(self) -> tuple[Peer, str] | None:
        """The failed peer and the reason, if the work in progress cannot finish."""
        return self._progress.interrupted

    async def begin(self, t: int) -> Members | None:
        """The members of step `t`, while other work may be in progress. None after a failure: call `stop` then."""
        while self._progress.interrupted is None:
            if self._voting.promised is None or t < self._progress.begun:
                return self._progress.enter(t)
            await self._changed.heard()
        return None

    async def stop(self, t: int) -> Members:
        """With no local work in progress, wait for agreement and return the members of the next step `t`.

        Raises:
            Late: no agreement was reached in time.
        """
        self._progress.stopped = True
        self._view.preparing = False
        seconds = self._welcome if self.members is None else 3 * self._patience
        late = Late("anyone", t, f"no agreement on the membership within {seconds:g} s")
        timer = self._loop.call_later(seconds, self._changed.ring, late)
        if self._progress.interrupted is not None:
            self._progress.begun = min(self._progress.begun, t)
        self._consider()
        try:
            await self._await_readmission()
            while (
                self.members is None
                or self._progress.torn
                or (self._voting.promised is not None and t >= self._progress.begun)
            ):
                if self._view.departs and (self.members is None or self._progress.torn or self.interrupted):
                    return Members(0, tuple(sorted(self.here - {self._me})))  # nothing to hand over: just leave
                await self._changed.heard()
        finally:
            timer.cancel()
        return self._progress.resume(t)

    async def _await_readmission(self) -> None:
        """Another step alone would make this peer miss the next ballot too."""
        if self._progress.interrupted is None or self._view.preferred() is None:
            return
        deadline = self._loop.time() + READMISSION_S
        self._loop.call_at(deadline + GATHER_S, self._changed.ring)  # a timer may fire a little early
        while self._loop.time() < deadline and self._view.preferred() is not None and not self._view.departs:
            await self._changed.heard()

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
        if not self._progress.coming and not self._voting.renewing:
            self._voting.renewing = True
            self._consider()
        return self._progress.coming[0].since if self._progress.coming else None

    def bypass(self, peers: Collection[Peer], voters: Sequence[Peer]) -> bool:
        """As `World.bypass`."""
        return self._bypassing.propose(peers, voters)

    def change_agreed(self) -> bool:
        """Whether a new membership begins with a step that is still ahead."""
        return bool(self._progress.coming)

    def close(self) -> None:
        """Stop taking part in the protocol."""
        self._over = True
        self._voting.close()

    # ---------------------------------------------------------------------------------------- events from the world

    def met(self, peer: Peer) -> None:
        """Handle a new connection to `peer`."""
        self.here.add(peer)
        self.departed.discard(peer)
        self._wait.met(peer)
        self._notes.begin(peer)
        self._notify(peer)
        self._consider()

    def lost(self, peer: Peer, why: str) -> None:
        """Handle the failure of the connection to `peer`; messages in flight are lost."""
        if self._view.is_member(peer) or peer in self._view.elsewhere:
            self._wait.unreached.add(peer)
        self._view.gone(peer)
        self._voting.proposals.pop(peer, None)
        self._progress.tear(peer, why)
        if self._voting.promised == peer:
            self._voting.promised = None
        if self._voting.ballot is not None and peer in self._voting.ballot.voters:
            self._voting.put(None)
        self._consider()
        self._changed.ring()

    def missed(self, peer: Peer, why: str) -> None:
        """Handle a wait for `peer` that failed, for whatever reason."""
        if self._progress.is_bypass_ahead:  # that has ended the wait
            return
        self._progress.tear(peer, why)
        if (
            self._progress.interrupted is None
        ):  # no longer a member, but the others must learn that this peer has stopped
            self._progress.tear(NOBODY, f"{peer!r} {why}")
        self._consider()

    def ended(self, peer: Peer, why: str) -> None:
        """Handle the normal exit of `peer`. Peers that still need it notice when they wait for it."""
        if self._view.is_member(peer) or peer in self._view.elsewhere:
            self._wait.finished = peer
        self.departed.add(peer)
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
        if peer in note["leavers"]:
            self.departed.add(peer)
        reported = None if note["members"] is None else members_of(note["members"])
        self._compare(peer, reported, note["absent"])
        if reported is not None and reported == self.members:
            self._view.leavers |= set(note["leavers"])
            self._voting.renewing |= bool(note["renew"])
            for other, why in note["torn"].items():
                # The sender waits for a ballot, also if it has lost a former member that only it still needed.
                is_known = other != self._me and self._progress.is_needed(other)
                self._progress.tear(other if is_known else NOBODY, f"{why} (says {peer!r})")
        if reported is None and self._view.was_just_admitted(peer, note["answered"]):
            self._notify(peer)
            return
        if reported is None and self._view.is_member(peer):
            self._view.restarted.add(peer)
            self._progress.tear(peer, "was relaunched")
        elif reported is not None:
            self._view.restarted.discard(peer)
        self._view.record_unreached(peer, note["unreached"])
        self._view.knocks(peer, bool(note["knocks"]), note["with"])
        if not self._view.is_member(peer):
            self._notify(peer)  # its view of this membership may be outdated, so that it asks the wrong coordinator
        if (proposal := note["ask"]) is not None and not self._view.precedes_bypass(reported):
            self._notes.again([peer])  # a repeated request means that the answer was missed
            self._voting.proposals[peer] = Proposal(proposal["number"], tuple(proposal["peers"]), proposal["broken"])
        else:
            self._voting.proposals.pop(peer, None)
            if self._voting.promised == peer:
                self._voting.promised = None
                self._changed.ring()
        if (answer := note["here"]) is not None:
            epoch = 0 if reported is None else reported.epoch
            self._voting.answered(peer, answer["number"], answer["step"], answer["missing"], epoch)
        if reported is not None and reported == self.members:
            self._bypassing.vote(peer, is_asking=bool(note["bypasses"]), is_backing=bool(note["backs"]))
        self._consider()

    # -------------------------------------------------------------------------------------------------- agreeing

    def _consider(self) -> None:
        """Advance the protocol after any change of state."""
        if self._over or (self.members is not None and self._me not in self.members.peers):
            return
        if (wanted := self._view.preferred()) is not None:
            self._voting.put(None)
            for peer in sorted({*wanted.peers} - self._voting.proposals.keys()):  # ask to join, or else answer
                self._notify(peer)
        elif self.members is not None:
            self._voting.settle()
        self._voting.answer()
        if not self._reminding and self._is_open():
            self._reminding = True
            self._loop.call_later(REMIND_S, self._remind)

    def _adopt(self, members: Members) -> None:
        """Make `members` the newest membership."""
        self._voting.put(None)
        before = self.members
        self._view.adopt(members)
        if before is None or members.mark != before.mark:
            self._progress.coming = []
        self._progress.coming.append(members)
        is_orderly = before is not None and members.mark == before.mark and self._me in members.peers
        if not is_orderly:  # an orderly change settles no failure: the others would go on waiting for the aborted work
            self._progress.torn = {}
        self._progress.torn_reminders = 0
        self._voting.conclude()
        self._bypassing.start(self._view)
        if self._progress.current is not None and members.mark != self._progress.current.mark:
            self._progress.interrupt(members.leader if members.peers else self._me, "takes this peer in")
            for peer in sorted(self.here - {*members.peers}):  # one that is departing may wait for the aborted work
                self._notify(peer)
        if self._me in members.peers:
            for peer in members.peers:
                if peer not in self.here:
                    self._progress.tear(peer, "is not connected")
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
            self._progress.tear(peer, "takes part in another run of these members")
            self._notify(peer)

    # ----------------------------------------------------------------------------------------------------- notes

    def _is_open(self) -> bool:
        """Whether any change is undecided."""
        return bool(
            self.members is None
            or self._progress.torn
            or self._voting.renewing
            or self._view.guests
            or self._view.leavers
            or self._voting.ballot is not None
            or self._voting.promised is not None
            or self._view.elsewhere
            or self._view.shut_out
        )

    def _remind(self) -> None:
        self._reminding = False
        if self._over or not self._is_open():
            return
        if self.members is None:
            self._await_members()
        self._progress.torn_reminders += bool(self._progress.torn)
        if (
            not self._progress.torn
            or self._progress.torn_reminders in BACKOFF
            or self._progress.torn_reminders % BACKOFF[-1] == 0
        ):
            self._repeat()
        self._consider()

    def _repeat(self) -> None:
        only_waits = self._view.unreached() and self._view.preferred() is None
        if not only_waits:  # a missing connection may last, and its end is an event
            self._notes.again(self.here - self._view.shut_out.keys())
        recipients = {*self._view.elsewhere, *self._view.shut_out}
        if self._voting.ballot is not None:
            recipients |= self._voting.ballot.voters
        for peer in sorted(recipients - {self._me}):
            self._notify(peer)

    def _await_members(self) -> None:
        """End a newcomer's wait if no member is connected. Time is counted in reminders, which a suspension stops."""
        self._wait.alone_s = 0.0 if self._view.elsewhere else self._wait.alone_s + REMIND_S
        if not self._wait.is_alone:
            return
        if self.founder:
            if all(self._me < sibling for sibling in self._siblings):
                self._adopt(first_members([self._me], self._loop.time()))
                for peer in sorted(self.here):
                    self._notify(peer)
        elif (failure := self._wait.failure()) is not None:
            self._changed.ring(failure)

    def _has_missed_ballot(self) -> bool:
        """Whether this peer's aborted work has outlasted the ballot that would have admitted it. It asks again once
        that work has stopped, since every ballot waits for its newcomers."""
        return self._progress.interrupted is not None and not self._progress.stopped and not self._voting.proposals

    def _notify(self, to: Peer, here: dict[str, Any] | None = None) -> None:
        if to not in self.here or to == self._me or self._over:
            return
        ballot = self._voting.ballot
        members = self.members
        knocks = self._view.preferred() is not None and not self._has_missed_ballot()
        note = {
            "members": None if members is None else listed(members),
            "absent": [] if members is None else sorted({*members.peers} - self._view.there()),
            "unreached": list(self._view.unreached()),
            "knocks": knocks,
            "with": self._siblings if knocks else [],
            "answered": self._view.answered if members is None else -1,
            "torn": self._progress.torn,
            "leavers": sorted(self._view.leavers),
            "renew": self._voting.renewing,
            "bypasses": self._bypassing.votes.asks(to),
            "backs": self._bypassing.votes.backed == to,
            "where": self._notes.where(self._view.unknown_to(to)),
            "ask": asdict(ballot.proposal) if ballot is not None and ballot.asks(to) else None,
            "here": here,
        }
        self._notes.send(to, note)
