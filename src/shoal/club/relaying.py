"""A relay: it does not train, but introduces members to each other and forwards traffic where no direct link exists.

STATE/relay/own/           the relay's identity, so that its line and its runs' invitations survive a restart
  network/                 also the one run that a relay served before it could serve several
  runs/ID/network/         each registered run: its secret, revoked invitations, expelled members and organisers
STATE/relay/ID/            the same for a relay that was started with an invitation; network/ is of that run
"""

from __future__ import annotations

import asyncio
import hmac
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

from shoal.club.reachability import Reach, links
from shoal.club.status import StatusLobby, seen
from shoal.club.visit import fetch_credentials, relays_of
from shoal.errors import UserError
from shoal.roster.active_runs import noted, refuse_twice, state_folder
from shoal.roster.credentials import MemberView, NetworkFolder
from shoal.runtime.worker import RunFolder
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.downloads import ArtifactStore
from shoal.transport.peering.endpoint import Endpoint
from shoal.transport.peering.invitation import Contact, Invitation, RunCredentials
from shoal.transport.peering.keys import machine_secret, peer_name, public_key, worker_secret
from shoal.transport.peering.lobby import Lobby
from shoal.transport.peering.relay import Relay
from shoal.transport.peering.upload_limit import UploadLimit
from shoal.utils import system
from shoal.utils.signals import StopSignals

YEAR_S = 365 * 86_400.0
"""How long the line that a relay prints is valid."""
MOST_RUNS = 64
"""Maximum number of registered runs. A further one replaces the oldest that has no connections."""
_LOOK_S = 0.2


class _Forwarding:
    """The status that a relay reports."""

    @property
    def work(self) -> dict[str, float]:
        return {}

    def to_dict(self) -> dict[str, Any]:
        return {"doing": "forwarding"}


def serve(
    invitation: Invitation | None,
    *,
    label: str,
    reach: Reach,
    limit: float | None = None,
    ready: Callable[[Invitation, str], None],
    say: Callable[[str], None],
) -> None:
    """Forward until a signal asks to stop.

    Args:
        invitation: to a run in progress, which is served from the start.
        limit: maximum forwarding rate in bytes per second.
        ready: called with the registration line for hosts and the relay's address; again on a new public address.
        say: called with one line for each refused connection.
    """
    if invitation:
        refuse_twice(invitation.admits.run)
        charter, contacts, offset = fetch_credentials(invitation, label)
    else:
        charter = RunCredentials.new()
        contacts = ()
        offset = None
    folder = RunFolder(state_folder() / "relay" / (charter.run.hex() if invitation else "own")).make()
    with folder.claimed(), noted(folder.root), StopSignals(patience=1) as signals, system.runner() as runner:
        network = NetworkFolder(folder.root).make(charter)
        replace(reach, relays=relays_of(contacts)).note(network.reach)
        network.know(contacts)
        network.note_clock(offset)
        network.start(joined=invitation is not None)
        runner.run(RelayServer(network, label, limit=limit, say=say).until(lambda: signals.asked, ready))


class RelayServer:
    """The runs of the relay whose folder has `network`. Further arguments as for `serve`."""

    def __init__(
        self, network: NetworkFolder, label: str, *, limit: float | None = None, say: Callable[[str], None]
    ) -> None:
        secret = worker_secret(machine_secret(), network.charter.run)
        self._network = network
        self._folder = network.root.parent / "runs"
        self._key = public_key(secret)
        self._me = peer_name(label, self._key)
        self._issuer = RunCredentials(hmac.digest(secret, b"shoal relay", "sha256"))
        self._main = self._admission(network)
        self._relay = Relay(self._main, self._issuer, self._register)
        options = links(network.reach, 0)
        if limit is not None:
            options["upload_limit"] = UploadLimit(limit)
        self._links = Endpoint(self._me, secret, self._relay, note=say, **options)
        self._runs: dict[AdmissionControl, Lobby] = {}
        self._starting = set[asyncio.Task[None]]()

    async def until(self, over: Callable[[], bool], ready: Callable[[Invitation, str], None]) -> None:
        await self._relay.start(self._links)
        home = StatusLobby(
            self._relay.add(self._main), self._main, ArtifactStore(), network=self._network, doing=_Forwarding()
        )
        home.more_seen = self._seen
        try:
            await home.start()
            for path in sorted(self._folder.glob("*"), key=lambda path: path.stat().st_mtime_ns):
                with suppress(UserError):  # its registration was interrupted
                    self._add(NetworkFolder(path))
            await asyncio.sleep(_LOOK_S)
            line = self._issuer.invite(expires=time.time() + YEAR_S, contacts=())
            announced = None
            while not over():
                line = replace(line, contacts=(Contact(peer=self._me, address=home.address),))
                if announced is None or line.ways_in() - announced:  # a router takes some seconds to open a port
                    announced = line.ways_in() | (announced or set())
                    ready(line, home.address.partition("@")[2])
                await asyncio.sleep(_LOOK_S)
        finally:
            for lobby in (home, *self._runs.values()):
                await lobby.close(0.0)
            await self._links.close(1.0)

    def _admission(self, network: NetworkFolder) -> AdmissionControl:
        admission = AdmissionControl(self._me, self._key, part="relay", charter=network.charter, now=network.now)
        admission.obey(*network.rights.orders())
        admission.revoke(network.revoked())
        admission.expel(network.expelled())
        return admission

    def _register(self, charter: RunCredentials, now: float | None) -> None:
        if len(self._runs) >= MOST_RUNS:
            idle = next((admission for admission, lobby in self._runs.items() if not lobby.here), None)
            if idle is None or idle.charter is None:
                return
            del self._runs[idle]
            self._relay.remove(idle)
            shutil.rmtree(self._folder / idle.charter.run.hex(), ignore_errors=True)
        with suppress(OSError):  # a full disk: the host is notified that there is no space
            folder = self._folder / charter.run.hex()
            folder.mkdir(parents=True, exist_ok=True)
            network = NetworkFolder(folder).make(charter)
            network.note_clock(None if now is None else now - time.time())
            self._add(network)

    def _add(self, network: NetworkFolder) -> None:
        admission = self._admission(network)
        lobby = Lobby(
            self._relay.add(admission),
            admission,
            ArtifactStore(),
            on_revoked=network.revoke,
            on_expelled=network.expel,
            on_orders=network.rights.note_orders,
        )
        lobby.say(_Forwarding().to_dict())
        self._runs[admission] = lobby
        task = asyncio.get_running_loop().create_task(lobby.start())  # done before a handshake can end
        self._starting.add(task)
        task.add_done_callback(self._starting.discard)

    def _seen(self) -> Iterator[MemberView]:
        return (seen(lobby, peer) for lobby in self._runs.values() for peer in sorted(lobby.here))
