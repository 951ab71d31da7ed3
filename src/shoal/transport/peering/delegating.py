"""Base class for layers on top of `Links`."""

from __future__ import annotations

from shoal.core.world import Peer
from shoal.transport import Frame
from shoal.transport.peering._protocol import Links, Way


class DelegatingLinks:
    """Forwards the calls of `Links` to `links`. Subclasses add `start` and `close`."""

    def __init__(self, links: Links) -> None:
        self.me, self._links = links.me, links

    @property
    def address(self) -> str:
        return self._links.address

    def seek(self, peer: Peer, address: str) -> None:
        self._links.seek(peer, address)

    def forget(self, peer: Peer) -> None:
        self._links.forget(peer)

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None:
        await self._links.send(peer, frame, priority=priority)

    def told(self, peer: Peer) -> str:
        return self._links.told(peer)

    def heard(self, peer: Peer) -> int:
        return self._links.heard(peer)

    def way(self, peer: Peer) -> Way:
        return self._links.way(peer)
