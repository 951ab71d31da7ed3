"""Adapts a `Transport` to `shoal.transport.peering.Links`: all peers connect once and never reconnect."""

from __future__ import annotations

from shoal.core.world import Peer
from shoal.transport import Meeting, OnFrame, OnLost, Transport
from shoal.transport.peering import OnMet, Way


class Mesh:
    """A full mesh. `pin` is passed to `Transport.start`."""

    address = ""

    def __init__(self, meeting: Meeting, transport: Transport, *, pin: bool) -> None:
        self.me, self.meeting, self._transport, self._pin = meeting.hello.peer, meeting, transport, pin
        self.send, self.heard, self.close = transport.send, transport.heard, transport.close

    async def start(self, *, on_frame: OnFrame, on_lost: OnLost, on_met: OnMet) -> None:
        """Returns when all peers are connected; `on_met` is never called."""
        await self._transport.start(self.meeting, on_frame=on_frame, on_lost=on_lost, pin=self._pin)

    def seek(self, peer: Peer, address: str) -> None:
        """Does nothing: a mesh never redials."""

    def forget(self, peer: Peer) -> None:
        """Keeps the connection, so that a peer that was only suspended can read that it was excluded."""

    def told(self, peer: Peer) -> str:
        return ""

    def way(self, peer: Peer) -> Way:
        return Way()
