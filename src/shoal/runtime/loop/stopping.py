"""Makes all peers stop, save a checkpoint or pause after the same step.

Under gossip neighbours may be two steps apart, so a peer that simply stopped would block its partner forever. Instead
it notifies the leader, which queries all peers. Each replies immediately, from a background task, with its current step
and starts no later one until the leader announces the maximum. Every peer can reach that step, since none has stopped
before it. Timed checkpoints and pauses for ``shoal chat`` begin at the leader and use the same protocol. Other steps
send no messages.

At the normal end of a run the leader releases the others, so an agreement never involves a peer that has left.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection

import torch

from shoal.core.decisions import to_payload
from shoal.core.world import Message, Payload, Tag, World, patiently

ASK = "stop-ask"
WHEN = "stop-when"
AT = "stop-at"
AFTER = "stop-after"
OVER = 0
STOP = 1
SAVE = 2
PAUSE = 3
"""The content of the leader's `WHEN`: the run is over, or the subject of the agreement."""


class Stopping:
    """One peer's side of the agreement on when to stop or save.

    Args:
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
        self._world = world
        self._should_stop = should_stop
        self._every = save_every
        self._leader = world.peers[0]
        self._others = world.peers[1:] if world.numeric else ()  # numbers do not travel in timing mode
        self._doing = -1  # the step in progress, or the last one done
        self._asked = self._agreed = False  # to stop
        self._saving = False  # after a step that is yet to come
        self._pauses = set[int]()  # steps after which to pause; the leader may be one pause ahead of this peer
        self._agreeing = asyncio.Lock()  # held while an agreement is being made
        self.last_step = last_step
        self._saves = set(saves)
        self._given = last_step, tuple(saves)
        self.saved()
        self._server = world.spawn(self._serve(), "stopping") if self._others else None

    async def may_begin(self, step: int) -> bool:
        """Whether `step` shall still be done. Waits while an agreement is being made (its messages have deadlines)."""
        leads = self._world.me == self._leader
        if self._doing < 0:  # a checkpoint that is already due comes before the first step of these peers
            self._doing = step - 1
        if not self._asked and self._should_stop():
            self._asked = True
            if leads:
                await self._agree(STOP)
            else:
                await self._world.send(self._leader, Tag(ASK), _number(step))
                if self._server is not None:  # wait for the answer, or all peers would have to do one more step
                    await self._server
        elif leads and not self._saving and self._world.now() >= self._due:
            await self._agree(SAVE)
        async with self._agreeing:
            if self.last_step is not None and step > self.last_step:
                return False
            self._doing = step
            return True

    def saves_after(self, step: int) -> bool:
        """Whether all peers have agreed on a checkpoint between `step` and the next one that they begin."""
        return step in self._saves

    async def owes_save(self, step: int) -> bool:
        """`saves_after`, for peers that have all finished `step` together, and will begin no other."""
        async with self._agreeing:
            return self.saves_after(step)

    async def pause(self) -> None:
        """As the leader, agree on a step after which all peers pause, unless there is one already."""
        if not self._pauses:
            await self._agree(PAUSE)

    def pauses_before(self, step: int) -> bool:
        """Whether all peers pause before `step`, which `may_begin` has allowed. True once for each pause."""
        due = {last for last in self._pauses if last < step}
        self._pauses -= due
        return bool(due)

    def saved(self) -> None:
        """Restart the checkpoint timer after any checkpoint."""
        self._due = self._world.now() + self._every
        self._saving = False

    def save_in(self, seconds: float) -> None:
        """Schedule the next timed checkpoint."""
        self._due = self._world.now() + seconds

    async def finish(self) -> None:
        """Call after the last step. Returns when no further agreement can start."""
        if not self._others:
            return
        if self._world.me != self._leader:
            assert self._server is not None
            await self._server
        else:
            async with self._agreeing:
                if not self._agreed:
                    self._agreed = True
                    self.cancel()  # released peers leave at once, which a listener would take for a failure
                    for peer in self._others:
                        await self._world.send(peer, Tag(WHEN), _number(OVER, OVER))
        self._others = ()

    def successor(self, world: World, *, forget: bool = False) -> Stopping:
        """A successor for the current peers of `world`, once this instance has finished.

        Args:
            forget: discard earlier agreements, which not all current peers know. Requests are then repeated.
        """
        last, saves = self._given if forget else (self.last_step, self._saves)
        new = Stopping(world, self._should_stop, last, save_every=self._every, saves=saves)
        new._due = self._due
        if not forget:
            new._asked = self._asked
            new._saving = self._saving
        return new

    def cancel(self) -> None:
        """Stop the background task."""
        if self._server is not None:
            self._server.cancel()

    async def _serve(self) -> None:
        if self._world.me == self._leader:
            await patiently(lambda: self._world.recv_any(ASK))
            await self._agree(STOP)
            return
        subject = None
        while subject != STOP:
            subject = _read(await patiently(lambda: self._world.recv(Tag(WHEN), source=self._leader)))
            if subject == OVER:
                return
            async with self._agreeing:
                await self._world.send(self._leader, Tag(AT), _number(self._doing, subject))
                self._decide(subject, _read(await self._world.recv(Tag(AFTER), source=self._leader)))

    async def _agree(self, subject: int) -> None:
        """Run an agreement as the leader, unless a stop is already agreed."""
        async with self._agreeing:
            if self._agreed:
                return
            self._agreed = subject == STOP
            for peer in self._others:
                await self._world.send(peer, Tag(WHEN), _number(subject, subject))
            doing = [_read(await self._world.recv(Tag(AT), source=peer)) for peer in self._others]
            last = max([self._doing, *doing])
            for peer in self._others:
                await self._world.send(peer, Tag(AFTER), _number(last, subject))
            self._decide(subject, last)

    def _decide(self, subject: int, last: int) -> None:
        if subject == STOP:
            self.last_step = last
            self._world.event("stopping", step=last)
        elif subject == PAUSE:
            self._pauses.add(last)
        else:
            self._saves.add(last)
            self._saving = True
            self._world.event("saving", step=last)


def _number(value: int, about: int = STOP) -> Payload:
    """A message with `value`. Only stop messages count as traffic, so that a run and its simulation, whose clocks
    differ, send the same number of bytes."""
    return to_payload(torch.tensor([value]), counted=about == STOP)


def _read(message: Message) -> int:
    return int(message.one(torch.zeros(1, dtype=torch.int64)))
