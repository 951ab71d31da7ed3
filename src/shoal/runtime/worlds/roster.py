"""Who takes part in an open run: agreed by whoever is there.

Every peer knows the newest `Members` that it is one of, and whom it is connected to. When these differ, because
somebody has come, wants to leave or is gone, the first of the members who are there *asks*: all answer with the first
step that they have not begun, and the largest answer is the first step of the new members. So nobody is special, and
whoever asks may vanish like everybody else: the next one then asks anew.

* Somebody **comes or leaves**: each answers at once, from beside its training, and promises to begin no later step
  before it hears more. All reach the step that is agreed on, since nobody stopped before it. Nobody waits.
* A member is **lost**: what was under way with it cannot be finished. Each ends what it is doing and answers then. The
  new members get a new `mark`, so that nothing of what was broken off reaches them.
* The **network falls apart**: each part goes on by itself, since to each the other one is lost. When they are connected
  again, they see that the other's members are others, and the smaller part knocks at the larger one like newcomers.

Whoever knocks is let in once it is connected to all. Every note carries the newest members that its sender knows, so a
decision of which only some have heard before its maker vanished reaches the others, too.

This is a state machine without a socket of its own: a world tells it what happens, and it says whom to tell what.
"""

from __future__ import annotations

import json
from asyncio import AbstractEventLoop
from collections.abc import Callable, Iterable
from dataclasses import asdict, replace
from typing import Any

from shoal.core.world import Members, Peer
from shoal.errors import Late, PeerLost
from shoal.runtime.worlds.ballot import Ask, Ballot, Bell, listed, mark_of, members_of
from shoal.runtime.worlds.peer_view import Notes, PeerView

NOBODY = ""
"""Is lost where an attempt has been interrupted although all members are there."""
GATHER_S = 0.05
"""Seconds for which whoever asks waits for further newcomers: those who were apart come back one after another."""
ALONE_S = 5.0
"""Seconds after which a newcomer whom the last one has left takes the run to be over."""
GUEST_S = 1.0
"""Seconds in which newcomers must answer."""
REMIND_S = 0.5
"""Seconds after which everything that is still open is said again."""


class Roster:
    """Args:
    members: who begins the run together, me included; None: I come to one that goes on.
    tell: sends a note to a peer that I am connected to.
    on_broken: told, while steps are being done, that they cannot be finished: who is lost, and why.
    patience: seconds after which somebody who was asked and does not answer is lost.
    welcome: seconds in which I must have been let in.
    address: how others reach me at the moment. They hear of it, and `on_address` of theirs.
    """

    def __init__(
        self,
        loop: AbstractEventLoop,
        me: Peer,
        members: Members | None,
        *,
        tell: Callable[[Peer, str], None],
        on_broken: Callable[[Peer, str], None],
        patience: float,
        welcome: float,
        address: Callable[[], str] = str,
        on_address: Callable[[Peer, str], None] = lambda peer, address: None,
    ) -> None:
        self._loop, self._me, self._on_broken = loop, me, on_broken
        self._patience, self._welcome = patience, welcome
        self._sight = PeerView(me, members, {me})
        self._notes = Notes(me, tell, address, on_address)
        self._current = members  # those of the step that is being done
        self._coming: list[Members] = []  # agreed on while all go on: each begins with a step of its own
        self._torn: dict[Peer, str] = {}  # of the newest members: whose connection has ended since they are
        self._begun = 0  # the first step that I have not begun
        self._stopped = True  # no step is being done, and none is promised
        self._interrupted: tuple[Peer, str] | None = None  # what was begun with `_current` cannot be finished
        self._ballot: Ballot | None = None
        self._asks: dict[Peer, Ask] = {}
        self._promised: Peer | None = None  # to whom I have answered
        self._number = 0
        self._gathered = self._reminding = self._over = False
        self._renewing = False  # somebody wants a new epoch, even of the same members
        self._bell = Bell(loop)

    # --------------------------------------------------------------------------------- what the world's program asks

    @property
    def here(self) -> set[Peer]:
        """Whom I am connected to, and me."""
        return self._sight.here

    @property
    def members(self) -> Members | None:
        """The newest that I know to be one of; None before I am let in."""
        return self._sight.members

    @property
    def interrupted(self) -> tuple[Peer, str] | None:
        """Who is lost, and why, if what is under way cannot be finished."""
        return self._interrupted

    async def begin(self, t: int) -> Members | None:
        """Before step `t`, while others may be at work: who takes part in it. None: somebody is lost, so `stop`."""
        while self._interrupted is None:
            if self._promised is None or t < self._begun:
                return self._enter(t)
            await self._bell.heard()
        return None

    async def stop(self, t: int) -> Members:
        """Nothing is under way here, and `t` is the step that I would begin next. Returns when all have agreed.

        Raises:
            Late: they have not.
        """
        self._stopped = True
        seconds = self._welcome if self.members is None else 3 * self._patience
        late = Late("anyone", t, f"no agreement on who takes part within {seconds:g} s")
        timer = self._loop.call_later(seconds, self._bell.ring, late)
        if self._interrupted is not None:
            self._begun = min(self._begun, t)
        self._consider()
        try:
            while self.members is None or self._torn or (self._promised is not None and t >= self._begun):
                if self._sight.departs and (self.members is None or self._torn):
                    return Members(0, tuple(sorted(self.here - {self._me})))  # nobody needs me for anything
                await self._bell.heard()
        finally:
            timer.cancel()
        self._stopped, self._interrupted = False, None
        if self._current is None or (self._coming and self._coming[0].mark != self._current.mark):
            self._current = self._coming.pop(0)
        return self._enter(t)

    def _enter(self, t: int) -> Members:
        while self._coming and self._coming[0].since <= t:
            self._current = self._coming.pop(0)
        assert self._current is not None
        self._begun = max(self._begun, t + 1)
        return self._current

    def depart(self) -> None:
        """I want to leave."""
        self._sight.departs = True
        if self.members is not None:
            self._sight.leavers.add(self._me)
        self._consider()
        self._bell.ring()

    def renew(self) -> int | None:
        """I want a new epoch. Returns its first step, if one is agreed on."""
        if not self._coming and not self._renewing:
            self._renewing = True
            self._consider()
        return self._coming[0].since if self._coming else None

    def close(self) -> None:
        """I take part no more, and say nothing."""
        self._over = True

    # ----------------------------------------------------------------------------------- what the world tells of others

    def met(self, peer: Peer) -> None:
        """I am connected to `peer`, perhaps again."""
        self.here.add(peer)
        self._notes.begin(peer)
        self._say(peer)
        self._consider()

    def lost(self, peer: Peer, why: str) -> None:
        """The connection to `peer` has ended: what was on its way is lost."""
        self._sight.gone(peer)
        self._asks.pop(peer, None)
        self._tear(peer, why)
        if self._promised == peer:
            self._promised = None
        if self._ballot is not None and peer in self._ballot.asked:
            self._put(None)
        self._consider()
        self._bell.ring()

    def missed(self, peer: Peer, why: str) -> None:
        """I have waited in vain for `peer`, whatever became of it."""
        self._tear(peer, why)
        if self._interrupted is None:  # it was no member any more; the others must still learn that I have stopped
            self._tear(NOBODY, f"{peer!r} {why}")
        self._consider()

    def ended(self, peer: Peer, why: str) -> None:
        """`peer` has done its part, and is gone: who still needs it will notice."""
        self._sight.gone(peer)
        self._consider()
        if self.members is None and len(self.here) == 1:
            self._loop.call_later(ALONE_S, self._give_up_run, peer)

    def _give_up_run(self, peer: Peer) -> None:
        """I came just as the run ended."""
        if self.members is None and len(self.here) == 1 and not self._over:
            self._bell.ring(PeerLost(peer, 0, "has finished, and nobody else is in the run"))

    def take(self, peer: Peer, text: str) -> None:
        """A note of `peer`.

        Raises:
            ValueError, TypeError, LookupError: it makes no sense.
        """
        note = json.loads(text)
        if self._over or peer not in self.here or not self._notes.is_new(peer, note["n"]):
            return
        self._notes.learn(peer, note["where"], self.here)
        theirs = None if note["members"] is None else members_of(note["members"])
        self._compare(peer, theirs, note["there"])
        if theirs is not None and theirs == self.members:
            self._sight.leavers |= set(note["leavers"])
            self._renewing |= bool(note.get("renew"))
            for other, why in note["torn"].items():
                self._tear(NOBODY if other == self._me else other, f"{why} (says {peer!r})")  # I may have to ask
        if theirs is None and self._sight.is_member(peer):
            self._sight.anew.add(peer)
            self._tear(peer, "has begun anew")
        elif theirs is not None:
            self._sight.anew.discard(peer)
        self._sight.knocks(peer, bool(note["knocks"]))
        if not note["knocks"] and not self._sight.is_member(peer):
            self._say(peer)  # it may not know us as we are
        if (ask := note["ask"]) is not None:
            self._notes.again(peer)  # it asks again if it has not heard
            self._asks[peer] = Ask(ask["number"], tuple(ask["peers"]), ask["broken"])
        else:
            self._asks.pop(peer, None)
            if self._promised == peer:
                self._promised = None
                self._bell.ring()
        if (said := note["here"]) is not None:
            self._answered(peer, said["number"], said["step"], said["missing"], 0 if theirs is None else theirs.epoch)
        self._consider()

    # -------------------------------------------------------------------------------------------------- agreeing

    def _consider(self) -> None:
        """Is there anything to agree on, and who is to ask?"""
        if self._over or (self.members is not None and self._me not in self.members.peers):
            return
        if (wanted := self._sight.preferred()) is not None:
            self._put(None)
            for peer in sorted(wanted.peers):  # knock
                self._say(peer)
        elif self.members is not None:
            self._settle()
        self._answer()
        if not self._reminding and self._is_open():
            self._reminding = True
            self._loop.call_later(REMIND_S, self._remind)

    def _settle(self) -> None:
        """Somebody has come, wants to leave or is lost: if I am the first of those who are there, I ask."""
        assert self.members is not None
        there, guests = self._sight.there(), frozenset(self._sight.guests)
        peers, leavers = frozenset(there - self._sight.leavers) | guests, frozenset(there & self._sight.leavers)
        broken = bool(self._torn)
        if not broken and not self._renewing and peers == set(self.members.peers):
            self._put(None)
            return
        first = self._sight.first()
        if first != self._me:
            self._put(None)
            self._say(first)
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
        """Ask this, and nothing else."""
        before, self._ballot = self._ballot, ballot
        if before is ballot:
            return
        asked = (frozenset() if before is None else before.asked) | (frozenset() if ballot is None else ballot.asked)
        for peer in sorted(asked - {self._me}):
            self._say(peer)
        self._asks.pop(self._me, None)
        if ballot is not None:
            if ballot.asks(self._me):
                self._asks[self._me] = ballot.ask
            if ballot.guests:
                self._loop.call_later(GUEST_S, self._give_up_guests, ballot)
            self._loop.call_later(self._patience, self._give_up, ballot)
        elif self._promised == self._me:
            self._promised = None
            self._bell.ring()

    def _give_up(self, ballot: Ballot) -> None:
        """Who has not answered by now does not take part."""
        if self._ballot is ballot and not self._over:
            for peer in sorted(ballot.asked - ballot.steps.keys() - {self._me}):
                self.lost(peer, f"did not answer for {self._patience:g} s")

    def _give_up_guests(self, ballot: Ballot) -> None:
        """Newcomers who do not answer at once may knock again."""
        if self._ballot is ballot and not self._over:
            self._sight.guests -= ballot.guests - ballot.steps.keys()
            self._consider()

    def _answer(self) -> None:
        """Answer whoever may ask me, when it is time."""
        wanted = self._sight.preferred()
        by = self._sight.first() if wanted is None and self.members is not None else None
        for peer in sorted(self._asks) if by is None else [by]:
            ask = self._asks.get(peer)
            if ask is None or (wanted is not None and peer not in wanted.peers):
                continue
            if self._current is not None and (ask.broken or not self._sight.is_member(peer)):
                self._interrupt(peer, "has lost a member" if self._sight.is_member(peer) else "takes this peer in")
                if not self._stopped:
                    return
            self._promised = peer
            if self.members is None and wanted is not None:
                self._sight.answered = wanted.epoch
            missing = sorted(set(ask.peers) - self.here)
            if peer == self._me:
                self._answered(peer, ask.number, self._begun, missing, 0)
            else:
                self._say(peer, {"number": ask.number, "step": self._begun, "missing": missing})
            return

    def _answered(self, peer: Peer, number: int, step: int, missing: Iterable[Peer], epoch: int) -> None:
        ballot = self._ballot
        if ballot is None or ballot.number != number or self.members is None or peer not in ballot.asked:
            return
        if missing:
            self._part(peer, missing)
            return
        before = ballot.asks(self._me)
        ballot.steps[peer], ballot.epoch = step, max(ballot.epoch, epoch)
        if ballot.asks(self._me) and not before:
            self._asks[self._me] = ballot.ask
            for other in sorted(ballot.asked - {self._me}):
                self._say(other)
        if len(ballot.steps) < len(ballot.asked):
            return
        since = max(ballot.steps.values())
        if self._coming and not ballot.broken:
            since = max(since, self._coming[-1].since + 1)
        epoch = max(ballot.epoch, self.members.epoch) + 1
        peers = tuple(sorted(ballot.peers))
        mark = mark_of(epoch, peers, since, self._me) if ballot.broken else self.members.mark
        self._ballot, told = None, ballot.asked | {*self.members.peers}  # a dropped member may be waiting for us
        self._adopt(Members(epoch, peers, since, mark))
        for other in sorted(told - {self._me}):
            self._say(other)

    def _part(self, peer: Peer, missing: Iterable[Peer]) -> None:
        """`peer` does not reach all: of two who do not reach each other one stays outside, a newcomer if one is."""
        for other in missing:
            out = next((p for p in (peer, other) if p in self._sight.guests), max(peer, other))
            if out in self._sight.guests:
                self._sight.guests.discard(out)  # it will knock again
            elif out != self._me:
                self._tear(out, f"does not reach {min(peer, other)!r}")
                self._sight.elsewhere[out] = Members(0, (out,))
        self._put(None)

    # --------------------------------------------------------------------------------------------------- members

    def _adopt(self, members: Members) -> None:
        """These are the newest."""
        self._put(None)
        before = self.members
        self._sight.adopt(members)
        if before is None or members.mark != before.mark:
            self._coming = []
        self._coming.append(members)
        self._torn, self._renewing = {}, False
        self._asks, self._promised = {}, None
        if self._current is not None and members.mark != self._current.mark:
            self._interrupt(members.leader if members.peers else self._me, "takes this peer in")
        if self._me in members.peers:
            for peer in members.peers:
                if peer not in self.here:
                    self._tear(peer, "is not connected")
        self._bell.ring()

    def _compare(self, peer: Peer, theirs: Members | None, there: Iterable[Peer]) -> None:
        """What `peer` takes for the newest members, beside what I do."""
        mine = self.members
        if theirs is None or theirs == mine:
            self._sight.elsewhere.pop(peer, None)
        elif theirs.epoch > (self._sight.answered if mine is None else mine.epoch) and (
            (self._me in theirs.peers and (mine is not None or self._sight.answered >= 0)) or self._sight.departs
        ):
            self._sight.elsewhere.pop(peer, None)
            self._adopt(theirs)
        elif mine is not None and theirs.epoch < mine.epoch and (peer in mine.peers or self._me in theirs.peers):
            self._sight.elsewhere.pop(peer, None)
            self._say(peer)  # it has not heard of mine
        elif self._sight.elsewhere.get(peer) != (theirs := replace(theirs, peers=tuple(there))):
            self._sight.elsewhere[peer] = theirs
            self._tear(peer, "takes part in another run of these members")
            self._say(peer)

    def _tear(self, peer: Peer, why: str) -> None:
        """`peer` is lost to the members, or to those of the step in progress: it may be about to leave."""
        needed = (
            peer == NOBODY or self._sight.is_member(peer) or (self._current is not None and peer in self._current.peers)
        )
        if needed and peer != self._me and peer not in self._torn:
            self._torn[peer] = why
            self._interrupt(peer, why)
            self._bell.ring()

    def _interrupt(self, peer: Peer, why: str) -> None:
        if self._interrupted is None and self._current is not None:
            self._interrupted = peer, why
            if not self._stopped:
                self._on_broken(peer, why)
            self._bell.ring()

    # ----------------------------------------------------------------------------------------------------- notes

    def _is_open(self) -> bool:
        """Is there anything of which I wait to hear?"""
        return bool(
            self.members is None
            or self._torn
            or self._renewing
            or self._sight.guests
            or self._sight.leavers
            or self._ballot is not None
            or self._promised is not None
            or self._sight.elsewhere
        )

    def _remind(self) -> None:
        self._reminding = False
        if self._over or not self._is_open():
            return
        self._notes.again()
        for peer in sorted({*self._sight.elsewhere, *(self._ballot.asked if self._ballot else ())} - {self._me}):
            self._say(peer)
        self._consider()

    def _say(self, to: Peer, here: dict[str, Any] | None = None) -> None:
        if to not in self.here or to == self._me or self._over:
            return
        ballot = self._ballot
        note = {
            "members": None if self.members is None else listed(self.members),
            "there": [] if self.members is None else sorted(self._sight.there()),
            "knocks": self._sight.preferred() is not None,
            "torn": self._torn,
            "leavers": sorted(self._sight.leavers),
            "where": self._notes.where(self._sight.unknown_to(to)),
            "ask": asdict(ballot.ask) if ballot is not None and ballot.asks(to) else None,
            "here": here,
        } | ({"renew": True} if self._renewing else {})
        self._notes.say(to, note)
