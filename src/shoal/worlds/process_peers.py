"""Failure detection between processes: heartbeats, and announcements of exit and failure.

A peer ends in one of three ways. If its program returns, it sends ``bye``, and only peers that still wait for it fail.
If its program fails, it sends ``abort`` with the cause and the step. Otherwise it sends nothing: its connection closes
at once if it was killed, and stays silent if it hangs or loses its network.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from shoal.core.world import Peer, Tag
from shoal.errors import FINISHED, Late, PeerError, PeerLost, ShoalError, UserError
from shoal.hub.local_paths import problem_for_others
from shoal.transport import URGENT, Frame
from shoal.transport.peering import Links

TICKS = 10
HEARTBEATS = 5
"""Both per peer deadline."""

SIBLING_DEADLINES = 8
"""Peer deadlines that a worker of the same host may be silent for. Its loss ends the whole host, which a busy machine
should not bring about; the other members do not wait that long for it."""

TEXT_LIMIT = 2000


OnGone = Callable[[Peer, str, bool], None]
"""Called with the peer, the reason, and whether it failed, that is, ended without finishing its program."""


class Peers:
    """Detects which peers have exited or failed.

    Args:
        monitored: returns the peers to monitor at the moment; may include `me`.
        deadline: seconds of silence after which a peer counts as failed.
        tolerated: returns the seconds that count instead, if they are more.
        on_gone: called once for each peer that is gone.
        elastic: this peer outlives failures, so it must also learn of peers that stop because of one.
        siblings: the other workers of its host in an elastic run.
        private: the others learn that this peer has failed, but not the text of its error.
    """

    def __init__(
        self,
        me: Peer,
        monitored: Callable[[], Iterable[Peer]],
        transport: Links,
        *,
        deadline: float,
        tolerated: Callable[[], float] = float,
        on_gone: OnGone,
        elastic: bool = False,
        siblings: Collection[Peer] = (),
        private: bool = False,
    ) -> None:
        self._private = private
        self._monitored = monitored
        self._elastic = elastic
        self._siblings = siblings
        self._me = me
        self._transport = transport
        self._deadline = deadline
        self._tolerated = tolerated
        self._on_gone = on_gone
        self._gone: dict[Peer, bool] = {}  # whether it failed
        self._silent = Counter[Peer]()  # ticks since the last byte
        self._heartbeats: dict[Peer, asyncio.Task[None]] = {}
        self._parting: list[asyncio.Task[None]] = []  # ``abort`` frames to failed peers

    @property
    def alive(self) -> list[Peer]:
        """The peers that have neither finished nor failed."""
        return [peer for peer in self._monitored() if peer != self._me and peer not in self._gone]

    def take(self, peer: Peer, frame: Frame) -> None:
        """Handle a control frame."""
        if frame.purpose == "bye":
            self.gone(peer, FINISHED, failed=False)
        elif frame.purpose == "abort":
            fields = [str(item) for item in frame.tag.part]
            culprit, why = fields if len(fields) == 2 else (peer, "has failed")
            if culprit in self.alive and culprit != peer:
                self.gone(culprit, f"{why} (says {peer!r})")
            if self._gone.get(culprit) and not self._elastic:
                self._gone.setdefault(peer, False)  # it stops because of the culprit, as this peer will
            else:
                self.gone(peer, f"gave this peer up: {why}" if culprit == self._me else why)

    def back(self, peer: Peer) -> None:
        """Record that `peer` has reconnected."""
        self._gone.pop(peer, None)
        self._silent[peer] = 0

    def gone(self, peer: Peer, why: str, *, failed: bool = True) -> None:
        if peer in self._gone:
            return
        self._gone[peer] = failed
        self._on_gone(peer, why, failed)

    async def watch(self) -> None:
        """Send heartbeats and time out silent peers, until cancelled.

        Silence is counted in ticks of this process's own loop, so a process that was itself suspended does not declare
        all others dead when it wakes. The bytes of a large message in flight count as heartbeats.
        """
        heard = {peer: self._transport.heard(peer) for peer in self.alive}
        silent = self._silent
        tick = 0
        try:
            while True:
                if tick % (TICKS // HEARTBEATS) == 0:
                    self._send_heartbeats()
                await asyncio.sleep(self._deadline / TICKS)
                tick += 1
                for peer in self.alive:
                    now = self._transport.heard(peer)
                    silent[peer] = silent[peer] + 1 if now == heard.get(peer) else 0
                    heard[peer] = now
                    deadlines = SIBLING_DEADLINES if peer in self._siblings else 1
                    deadlines = max(deadlines, self._tolerated() / self._deadline)
                    if silent[peer] >= deadlines * TICKS - 1:
                        self.gone(peer, f"silent for {deadlines * self._deadline:g} s")
        finally:
            for heartbeat in self._heartbeats.values():
                heartbeat.cancel()
            self._heartbeats.clear()

    def _send_heartbeats(self) -> None:
        """Send a heartbeat to each peer, unless the previous one is still queued behind a large message."""
        for peer in self.alive:
            if peer not in self._heartbeats or self._heartbeats[peer].done():
                heartbeat = self.send_control(peer, Frame(Tag("alive"), purpose="alive"))
                self._heartbeats[peer] = asyncio.get_running_loop().create_task(heartbeat, name=f"heartbeat to {peer}")

    async def say_goodbye(self) -> None:
        """Announce a normal exit, behind all queued messages."""
        await self._send_to_all(Frame(Tag("bye"), purpose="bye"), priority=-URGENT)

    async def say_failure(self, error: BaseException, step: int) -> None:
        """Announce this peer's failure at `step`. If another peer caused it, that peer is named. Failed peers are
        notified too, since they may only have been suspended, but are not waited for."""
        culprit, why = blame(error, self._me, step, private=self._private, elastic=self._elastic)
        frame = Frame(Tag("abort", step, (culprit, why[:TEXT_LIMIT])), purpose="abort")
        self._parting = [
            asyncio.get_running_loop().create_task(self.send_control(peer, frame))
            for peer in self._gone
            if self._gone[peer]
        ]
        await asyncio.sleep(0)  # start them; closing the transport ends them
        await self._send_to_all(frame, priority=URGENT)

    async def _send_to_all(self, frame: Frame, *, priority: int) -> None:
        await asyncio.gather(*(self.send_control(peer, frame, priority) for peer in self.alive))

    async def send_control(self, peer: Peer, frame: Frame, priority: int = URGENT) -> None:
        with suppress(PeerLost):  # the transport reports it itself
            await self._transport.send(peer, frame, priority=priority)


def blame(
    error: BaseException, me: Peer, step: int, *, private: bool = False, elastic: bool = False
) -> tuple[Peer, str]:
    """The peer that caused `error` at `step`, and the reason. A peer that is merely late is not blamed.

    Args:
        private: the reason says nothing about the error.
        elastic: the peers are other people's. They get no path, and only the type of an error that is not Shoal's own,
            whose text may quote anything on this machine.
    """
    if isinstance(error, PeerError) and not isinstance(error, Late):
        return error.peer, error.why
    if isinstance(error, (asyncio.CancelledError, KeyboardInterrupt)):
        return me, f"was interrupted at step {step}"
    if private:
        return me, f"has failed at step {step}; its own log says why"
    if not isinstance(error, ShoalError):
        details = "; its own log says why" if elastic else f": {error}"
        return me, f"has failed at step {step}: {type(error).__name__}{details}"
    if elastic and isinstance(error, UserError):
        return me, f"has failed at step {step}: {problem_for_others(error.key, error.problem)}"
    return me, f"has failed at step {step}: {error}"
