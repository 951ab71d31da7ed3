"""Who of the other processes is alive, and how they learn that this one is, has finished or has failed.

A peer ends in one of three ways. It says goodbye when its program has returned: then only those who still wait for it
are disappointed. It says what went wrong, and where, when its program has failed. Or it ends without a word: its
connection closes at once if it was killed, and it stays silent if it hangs or its network is gone.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Protocol

from shoal.core.world import Peer, Tag
from shoal.errors import Late, PeerError, PeerLost, ShoalError
from shoal.transport import URGENT, Frame

TICKS = 10
"""The deadline in which a silent peer is given up has so many ticks; a sign of life is sent on every second one."""

TEXT_LIMIT = 2000


OnGone = Callable[[Peer, str, bool], None]
"""Told who is gone, why, and whether it failed: did not finish its program, so the run cannot go on as planned."""


class Speaker(Protocol):
    """What moves frames."""

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None: ...
    def heard(self, peer: Peer) -> int: ...


class Peers:
    """Args:
    who: whom this peer is to hear of, `me` perhaps among them; asked anew whenever it matters who is there.
    deadline: seconds after which a peer that is silent is given up.
    on_gone: called once for each peer that is gone.
    """

    def __init__(
        self, me: Peer, who: Callable[[], Iterable[Peer]], transport: Speaker, *, deadline: float, on_gone: OnGone
    ) -> None:
        self._who = who
        self._me, self._transport, self._deadline, self._on_gone = me, transport, deadline, on_gone
        self._gone: dict[Peer, bool] = {}  # whether it failed
        self._signs: dict[Peer, asyncio.Task[None]] = {}
        self._parting: list[asyncio.Task[None]] = []  # words to those that have failed

    @property
    def alive(self) -> list[Peer]:
        """Those that are neither finished nor lost."""
        return [peer for peer in self._who() if peer != self._me and peer not in self._gone]

    def take(self, peer: Peer, frame: Frame) -> None:
        """A frame that is not a message of a protocol."""
        if frame.purpose == "bye":
            self.gone(peer, "has finished", failed=False)
        elif frame.purpose == "abort":
            said = [str(item) for item in frame.tag.part]
            culprit, why = said if len(said) == 2 else (peer, "has failed")
            if culprit in self.alive and culprit != peer:
                self.gone(culprit, f"{why} (says {peer!r})")
            if self._gone.get(culprit):
                self._gone.setdefault(peer, False)  # it stops because of the culprit, as this peer will: no news
            else:
                self.gone(peer, f"gave this peer up: {why}" if culprit == self._me else why)

    def back(self, peer: Peer) -> None:
        """`peer` is there again."""
        self._gone.pop(peer, None)

    def gone(self, peer: Peer, why: str, *, failed: bool = True) -> None:
        if peer in self._gone:
            return
        self._gone[peer] = failed
        self._on_gone(peer, why, failed)

    async def watch(self) -> None:
        """Give signs of life, and give up those who show none. Runs until it is cancelled.

        Silence is counted in ticks of this process's own loop, so that one that was itself stopped or asleep for a
        while does not take all others for dead when it wakes. Bytes of a large message on their way count as signs.
        """
        heard, silent = {peer: self._transport.heard(peer) for peer in self.alive}, Counter[Peer]()
        tick = 0
        try:
            while True:
                if tick % 2 == 0:
                    self._give_signs()
                await asyncio.sleep(self._deadline / TICKS)
                tick += 1
                for peer in self.alive:
                    now = self._transport.heard(peer)
                    silent[peer] = silent[peer] + 1 if now == heard.get(peer) else 0
                    heard[peer] = now
                    if silent[peer] >= TICKS - 1:
                        self.gone(peer, f"silent for {self._deadline:g} s")
        finally:
            for sign in self._signs.values():
                sign.cancel()
            self._signs.clear()

    def _give_signs(self) -> None:
        """One to each, unless the last one is still waiting for its turn behind a large message."""
        for peer in self.alive:
            if peer not in self._signs or self._signs[peer].done():
                sign = self.tell(peer, Frame(Tag("alive"), purpose="alive"))
                self._signs[peer] = asyncio.get_running_loop().create_task(sign, name=f"sign of life to {peer}")

    async def say_goodbye(self) -> None:
        """This peer's program has returned, and all that it sent has left."""
        await self._tell_all(Frame(Tag("bye"), purpose="bye"), priority=-URGENT)

    async def say_failure(self, error: BaseException, step: int) -> None:
        """This peer's program has failed at `step`. If another peer is the cause, that one is named, and told too,
        without waiting for it: it may only have been asleep."""
        culprit, why = blame(error, self._me, step)
        frame = Frame(Tag("abort", step, (culprit, why[:TEXT_LIMIT])), purpose="abort")
        self._parting = [
            asyncio.get_running_loop().create_task(self.tell(peer, frame)) for peer in self._gone if self._gone[peer]
        ]
        await asyncio.sleep(0)  # they begin; the end of the transport ends them
        await self._tell_all(frame, priority=URGENT)

    async def _tell_all(self, frame: Frame, *, priority: int) -> None:
        await asyncio.gather(*(self.tell(peer, frame, priority) for peer in self.alive))

    async def tell(self, peer: Peer, frame: Frame, priority: int = URGENT) -> None:
        with suppress(PeerLost):  # the transport reports it itself
            await self._transport.send(peer, frame, priority=priority)


def blame(error: BaseException, me: Peer, step: int) -> tuple[Peer, str]:
    """Which peer is the cause of my `error` at `step`, and what it did. A peer that is merely late is not a culprit."""
    if isinstance(error, PeerError) and not isinstance(error, Late):
        return error.peer, error.why
    if isinstance(error, (asyncio.CancelledError, KeyboardInterrupt)):
        return me, f"was interrupted at step {step}"
    text = str(error) if isinstance(error, ShoalError) else f"{type(error).__name__}: {error}"
    return me, f"has failed at step {step}: {text}"
