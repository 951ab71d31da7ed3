"""The `shoal.transport.peering.Links` of peers that start together: a whole run, or the workers of one host."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from shoal.core.world import Peer
from shoal.transport import Frame, Meeting, OnFrame, OnLost, Transport
from shoal.transport.peering import Links, OnMet, Way
from shoal.transport.peering.delegating import DelegatingLinks


class Mesh:
    """Adapts a `Transport`: all peers connect once and never reconnect. `pin` is passed to `Transport.start`."""

    address = ""

    def __init__(self, meeting: Meeting, transport: Transport, *, pin: bool) -> None:
        self.me = meeting.hello.peer
        self.meeting = meeting
        self._transport = transport
        self._pin = pin
        self.send = transport.send
        self.heard = transport.heard
        self.close = transport.close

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


class HostLinks(DelegatingLinks):
    """The links of a worker whose host has several devices in an elastic run.

    It reaches the host's other workers over `local`, a loopback mesh, and all other members over `remote`. The host's
    workers start, fail and leave together, so `local` and its process groups outlast every membership change.
    """

    def __init__(self, remote: Links, local: Mesh) -> None:
        super().__init__(remote)
        self.local = local
        self._siblings = [peer for peer in local.meeting.peers if peer != remote.me]

    async def start(self, *, on_frame: OnFrame, on_lost: OnLost, on_met: OnMet) -> None:
        held: list[Callable[[], None]] | None = []  # until this worker has an address to announce

        def when_started(callback: Callable[..., None], *arguments: object) -> None:
            if held is None:
                callback(*arguments)
            else:
                held.append(partial(callback, *arguments))

        def unless_local(callback: Callable[..., None], peer: Peer, *arguments: object) -> None:
            if peer not in self._siblings:
                when_started(callback, peer, *arguments)

        await self.local.start(
            on_frame=partial(when_started, on_frame), on_lost=partial(when_started, on_lost), on_met=on_met
        )
        await self._links.start(
            on_frame=partial(unless_local, on_frame),
            on_lost=partial(unless_local, on_lost),
            on_met=partial(unless_local, on_met),
        )
        calls = [*(partial(on_met, peer) for peer in self._siblings), *held]
        held = None
        for call in calls:
            call()

    def _path(self, peer: Peer) -> Links:
        return self.local if peer in self._siblings else self._links

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None:
        await self._path(peer).send(peer, frame, priority=priority)

    def heard(self, peer: Peer) -> int:
        return self._path(peer).heard(peer)

    def way(self, peer: Peer) -> Way:
        return self._path(peer).way(peer)

    async def close(self, grace: float) -> None:
        await self._links.close(grace)
        await self.local.close(grace)
