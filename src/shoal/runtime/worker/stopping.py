"""One peer knows that it is time to stop, or to save; all do so after the same step.

Neighbours in a gossip may be two steps apart, so nobody may simply stop where it stands: a partner would wait for it
for ever. The asked peer tells the leader; the leader asks everybody; each answers *at once*, from beside its training,
with the step that it is doing, and promises to begin no later one before it is told more; the leader announces the
largest answer. Everybody can reach that step, because nobody stopped before it. Checkpoints by the clock, which is the
leader's, are agreed on in the same way; then training goes on. A step without an agreement sends nothing.

At the end of a run that nobody stopped, the leader releases the others, so an agreement never meets a peer that left.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection

import torch

from shoal.core.decisions import letter
from shoal.core.world import Message, Payload, Tag, World, patiently

ASK, WHEN, AT, AFTER = "stop-ask", "stop-when", "stop-at", "stop-after"
OVER, STOP, SAVE = 0, 1, 2
"""What the leader's `WHEN` says: the run is over, or what there is to agree on."""


class Stopping:
    """Args:
    should_stop: polled between steps; true once this peer was asked to stop from outside.
    last_step: after which all peers stop anyway.
    save_every: seconds from one checkpoint to the next; infinite: none by the clock.
    saves: steps after which all peers save anyway.
    """

    def __init__(
        self,
        world: World,
        should_stop: Callable[[], bool],
        last_step: int | None = None,
        *,
        save_every: float = math.inf,
        saves: Collection[int] = (),
    ) -> None:
        self._world, self._should_stop, self._every = world, should_stop, save_every
        self._leader = world.peers[0]
        self._others = world.peers[1:] if world.numeric else ()  # numbers do not travel in timing mode
        self._doing = -1  # the step in progress, or the last one done
        self._asked = self._agreed = False  # to stop
        self._saving = False  # after a step that is yet to come
        self._agreeing = asyncio.Lock()  # held while an agreement is being made
        self.last_step, self._saves = last_step, set(saves)
        self._given = last_step, tuple(saves)
        self.saved()
        self._server = world.spawn(self._serve(), "stopping") if self._others else None

    async def may_begin(self, step: int) -> bool:
        """Whether `step` shall still be done. Waits while an agreement is being made (its messages have deadlines)."""
        leads = self._world.me == self._leader
        if not self._asked and self._should_stop():
            self._asked = True
            if leads:
                await self._agree(STOP)
            else:
                await self._world.send(self._leader, Tag(ASK), _number(step))
        elif leads and not self._saving and self._world.now() >= self._due:
            await self._agree(SAVE)
        async with self._agreeing:
            if self.last_step is not None and step > self.last_step:
                return False
            self._doing = step
            return True

    def saves_before(self, step: int) -> bool:
        """Whether all peers have agreed on a checkpoint between `step` and the one before."""
        return step - 1 in self._saves

    def saved(self) -> None:
        """A checkpoint was made, for whatever reason: the clock begins anew."""
        self._due, self._saving = self._world.now() + self._every, False

    def save_in(self, seconds: float) -> None:
        """The next checkpoint by the clock is due then."""
        self._due = self._world.now() + seconds

    async def finish(self) -> None:
        """My part of the run is done. Returns when no agreement can come any more."""
        if not self._others:
            return
        if self._world.me != self._leader:
            assert self._server is not None
            await self._server
        else:
            async with self._agreeing:
                if not self._agreed:
                    self._agreed = True
                    self.cancel()  # the released leave at once: whoever still listens to them would take it for a loss
                    for peer in self._others:
                        await self._world.send(peer, Tag(WHEN), _number(OVER, OVER))
        self._others = ()

    def anew(self, *, forget: bool = False) -> Stopping:
        """The same among the world's present peers, once this one has finished.

        Args:
            forget: what was agreed on, since not all of these have heard it; whoever wants it says so again.
        """
        last, saves = self._given if forget else (self.last_step, self._saves)
        new = Stopping(self._world, self._should_stop, last, save_every=self._every, saves=saves)
        new._due = self._due
        if not forget:
            new._asked, new._saving = self._asked, self._saving
        return new

    def cancel(self) -> None:
        """Whatever happened, wait for nothing any more."""
        if self._server is not None:
            self._server.cancel()

    async def _serve(self) -> None:
        if self._world.me == self._leader:
            await patiently(lambda: self._world.recv_any(ASK))
            await self._agree(STOP)
            return
        what = None
        while what != STOP:
            what = _read(await patiently(lambda: self._world.recv(Tag(WHEN), source=self._leader)))
            if what == OVER:
                return
            async with self._agreeing:
                await self._world.send(self._leader, Tag(AT), _number(self._doing, what))
                self._decide(what, _read(await self._world.recv(Tag(AFTER), source=self._leader)))

    async def _agree(self, what: int) -> None:
        """The leader asks everybody, unless all have agreed to stop."""
        async with self._agreeing:
            if self._agreed:
                return
            self._agreed = what == STOP
            for peer in self._others:
                await self._world.send(peer, Tag(WHEN), _number(what, what))
            doing = [_read(await self._world.recv(Tag(AT), source=peer)) for peer in self._others]
            last = max([self._doing, *doing])
            for peer in self._others:
                await self._world.send(peer, Tag(AFTER), _number(last, what))
            self._decide(what, last)

    def _decide(self, what: int, last: int) -> None:
        if what == STOP:
            self.last_step = last
            self._world.event("stopping", step=last)
        else:
            self._saves.add(last)
            self._saving = True
            self._world.event("saving", step=last)


def _number(value: int, about: int = STOP) -> Payload:
    """`value` on its way. Only those who were asked to stop count it, so a run sends as many bytes as its rehearsal,
    whose clock is another."""
    return letter(torch.tensor([value]), counted=about == STOP)


def _read(message: Message) -> int:
    return int(message.one(torch.zeros(1, dtype=torch.int64)))
