"""Peers of one run for tests, connected inside this process."""

from __future__ import annotations

from functools import partial
from typing import Any

from cables import Cables
from shoal.transport.peering.admission import AdmissionControl, Part
from shoal.transport.peering.downloads import ArtifactStore
from shoal.transport.peering.invitation import RunCredentials
from shoal.transport.peering.keys import peer_name, public_key
from shoal.transport.peering.lobby import Lobby, unheard

CHARTER = RunCredentials(bytes(range(32)))


class Run:
    """``run = Run(); host = await run.peer("host")``: each is connected to all who came before it."""

    def __init__(self) -> None:
        self.cables = Cables()
        self.lobbies: dict[str, Lobby] = {}
        self.doors: dict[str, AdmissionControl] = {}
        self.shelves: dict[str, ArtifactStore] = {}

    async def peer(self, label: str, part: Part = "member", **callbacks: Any) -> Lobby:
        key = public_key(label.encode().ljust(32))
        door = AdmissionControl(peer_name(label, key), key, charter=CHARTER, part=part)
        shelf = ArtifactStore()
        for other in self.doors.values():  # what the links would do before they connect
            other.admit(key, door.greeting(other._key))
            door.admit(other._key, other.greeting(key))
        make = callbacks.pop("make", partial(Lobby, on_revoked=callbacks.pop("on_revoked", unheard)))
        lobby = make(self.cables.links(door.me), door, shelf)
        await lobby.start(**callbacks)
        for other in self.lobbies:
            lobby.seek(other, other)
        self.lobbies[door.me], self.doors[door.me], self.shelves[door.me] = lobby, door, shelf
        return lobby

    async def close(self) -> None:
        for lobby in self.lobbies.values():
            await lobby.close(0)
