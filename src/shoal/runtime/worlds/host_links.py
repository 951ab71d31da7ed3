"""The connections of a worker whose host has several devices in an elastic run."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from shoal.core.world import Peer
from shoal.runtime.worlds.mesh import Mesh
from shoal.transport import Frame, OnFrame, OnLost
from shoal.transport.peering import Links, OnMet, Way
from shoal.transport.peering.delegating import DelegatingLinks


class HostLinks(DelegatingLinks):
    """Reaches the host's other workers over `local`, a loopback mesh, and all other members over `remote`.

    The host's workers start, fail and leave together, so `local` and its process groups outlast every membership
    change.
    """

    def __init__(self, remote: Links, local: Mesh) -> None:
        super().__init__(remote)
        self.local, self._siblings = local, [peer for peer in local.meeting.peers if peer != remote.me]

    async def start(self, *, on_frame: OnFrame, on_lost: OnLost, on_met: OnMet) -> None:
        held: list[Callable[[], None]] | None = []  # until this worker has an address to tell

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
        calls, held = [*(partial(on_met, peer) for peer in self._siblings), *held], None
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
