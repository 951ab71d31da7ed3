"""One relay for several runs, which share only its key and port.

Each run has its own credentials, `AdmissionControl` and `Lobby`. A host registers a run by sending its credentials
together with the registration line that the relay printed. That line alone admits to no run.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from shoal.core.world import Peer
from shoal.transport import Frame, OnFrame, OnLost
from shoal.transport.peering._protocol import Admitted, Links, OnMet, Refused
from shoal.transport.peering.admission import AdmissionControl, Greeting, read_greeting
from shoal.transport.peering.delegating import DelegatingLinks
from shoal.transport.peering.invitation import RunCredentials
from shoal.transport.peering.keys import KEY_BYTES


class RunLinks(DelegatingLinks):
    """The `Links` of one run at a relay: only that run's peers are reported. `Relay` owns the real ones."""

    on_frame: OnFrame
    on_lost: OnLost
    on_met: OnMet

    async def start(self, *, on_frame: OnFrame, on_lost: OnLost, on_met: OnMet) -> None:
        self.on_frame, self.on_lost, self.on_met = on_frame, on_lost, on_met

    async def close(self, grace: float) -> None:
        pass


class Relay:
    """The admission control of a relay, which also routes each connection to its run.

    Args:
        main: admission control for the run in the relay's own folder, the only run whose members the relay dials.
        issuer: the credentials that sign the relay's lines, with which a host registers a run.
        register: called with a new run's credentials and its host's time. It calls `add` unless the relay is full.
    """

    def __init__(
        self,
        main: AdmissionControl,
        issuer: RunCredentials,
        register: Callable[[RunCredentials, float | None], None],
    ) -> None:
        self._main, self._issuer, self._register = main, issuer, register
        self._shares: dict[AdmissionControl, RunLinks] = {}
        self._judged: dict[bytes, AdmissionControl] = {}  # until the greeting has been answered
        self._admitted: dict[Peer, RunLinks] = {}
        self._connected: dict[Peer, RunLinks] = {}

    async def start(self, links: Links) -> None:
        """Start `links`, which must use this relay as their admission control."""
        self._links = links
        await links.start(on_frame=self._arrived, on_lost=self._lost, on_met=self._met)

    def add(self, door: AdmissionControl) -> RunLinks:
        """Serve the run of `door`."""
        share = self._shares[door] = RunLinks(self._links)
        return share

    def remove(self, door: AdmissionControl) -> None:
        """Stop serving a run that has no connections."""
        del self._shares[door]

    def greeting(self, to: bytes) -> bytes:
        return self._judged.pop(to, self._main).greeting(to)

    def admit(self, key: bytes, said: bytes) -> Admitted | Refused:
        it = read_greeting(said)
        if isinstance(it, Refused):
            return it
        if it.admits is not None and it.charter and (refused := self._take_run(it)) is not None:
            return refused
        door = next((door for door in self._shares if door.is_for(key, it)), None)
        if door is None:
            if it.admits is not None and self._issuer.wrote(it.admits.read()):
                told = "this line is a relay's, for `shoal host JOB --relay`; ask the host for an invitation"
                return Refused(f"{it.name} wants to join with the relay's line", told=told)
            return Refused(f"{it.name} is in no run of this relay")
        verdict = door.admit(key, said)
        if isinstance(verdict, Admitted):
            self._judged[key], self._admitted[verdict.peer] = door, self._shares[door]
        return verdict

    def _take_run(self, it: Greeting) -> Refused | None:
        assert it.admits is not None
        line, charter = it.admits.read(), RunCredentials(bytes.fromhex(it.charter))
        if len(charter.secret) != KEY_BYTES or not self._issuer.wrote(line):
            return Refused(f"{it.name} has a line of another relay", told="this relay has not printed that line")
        if line.name in self._main.revoked or time.time() > line.expires:
            told = "this line has expired or was revoked; restart `shoal relay` for a new one"
            return Refused(f"{it.name} has a line that is no longer valid", told=told)
        if not self._serves(charter):
            self._register(charter, it.now)
        if not self._serves(charter):
            return Refused(f"no room for the run of {it.name}", told="this relay serves too many runs")
        return None

    def _serves(self, charter: RunCredentials) -> bool:
        return any(door.charter == charter for door in self._shares)

    def _met(self, peer: Peer) -> None:
        share = self._connected[peer] = self._admitted[peer]
        share.on_met(peer)

    def _lost(self, peer: Peer, why: str) -> None:
        self._connected.pop(peer).on_lost(peer, why)

    def _arrived(self, peer: Peer, frame: Frame) -> None:
        self._connected[peer].on_frame(peer, frame)
