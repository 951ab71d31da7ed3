"""How a worker of an elastic run connects without a rendezvous: its key, admission control and endpoint."""

from __future__ import annotations

import sys
import time
from contextlib import suppress

from shoal.club import manifest, reachability
from shoal.club.status import StatusLobby, WorkerStatus
from shoal.club.totals_exchange import TotalsExchange
from shoal.core.state.checkpoint import MANIFEST
from shoal.core.world import World
from shoal.errors import PeerLost
from shoal.mixing.pricing.job_prices import trains_all_weights
from shoal.preparation.prepare import Prepared
from shoal.roster.active_runs import state_folder
from shoal.roster.credentials import NetworkFolder
from shoal.roster.totals import WorkerRecord
from shoal.runtime.hooks.ledger import LedgerFiles
from shoal.runtime.loop.weights import Weights
from shoal.runtime.worker import RunFolder
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.endpoint import Endpoint
from shoal.transport.peering.keys import key_part, machine_secret, public_key, secret_of
from shoal.worlds.process import ProcessWorld
from shoal.worlds.rendezvous import from_environment

FIRST_S = 60.0
"""How long the other workers of a machine that begins a run wait for the first."""


class Member:
    """`peer`'s connection to the run.

    Attributes:
        known: the members that it dials first; empty if it begins the run.
        founder: whether it continues alone if none of them answers.
        host: as for `run_open`; None if it is its machine's only worker, or must reach the others over iroh.
        ledger: its spent privacy budget.
        is_host, keep_s, ends_run, run_clock: as for `work`.
    """

    def __init__(self, prepared: Prepared, peer: str) -> None:
        network = NetworkFolder(prepared.folder.root)
        self._network = network
        self._peer = peer
        self._trains_all_weights = trains_all_weights(prepared.job)
        self._workers = prepared.workers
        self._number = prepared.workers.index(peer)
        self._lobby: StatusLobby | None = None
        self.doing = WorkerStatus(prepared.job.run.steps, prepared.workers, prepared.job.model.task)
        self.ledger = ledger_of(prepared.folder, peer)
        self.is_host = network.is_host
        self.keep_s = network.keep_s
        self.ends_run = network.is_ending
        self.run_clock = network.now
        self.founder = may_train_alone(prepared.folder)
        self.known: dict[str, str] = {}
        if prepared.joined or not self.founder:
            self.known = {contact.peer: contact.address for contact in network.contacts()}
        self.host = (from_environment(), peer, prepared.workers) if prepared.as_one else None
        if not prepared.as_one and not self.known and self._number:
            self.known = _first(network, prepared.workers[0])

    def links(self) -> StatusLobby:
        """Called once, on the event loop."""
        network = self._network
        peer = self._peer
        charter = self._network.charter
        secret = secret_of(peer, machine_secret(), charter.run)
        artifacts, catalogue = manifest.shelf(network.root)
        admission = AdmissionControl(
            peer, public_key(secret), charter=charter, catalogue=catalogue, came_with=network.came_with, now=network.now
        )
        options = reachability.links(network.reach, self._number)
        introductions_only = self._trains_all_weights and bool(options["relays"])
        endpoint = Endpoint(peer, secret, admission, note=_log, introductions_only=introductions_only, **options)
        machine = sorted(self._workers) if len(self._workers) > 1 else []
        record = WorkerRecord(peer=peer, name=network.name, machine=machine, came_with=network.came_with)
        self._lobby = StatusLobby(
            endpoint,
            admission,
            artifacts,
            network=network,
            doing=self.doing,
            secret=None if self._number else secret,
            hosts=self._workers if self.is_host else (),
            totals=TotalsExchange(network.root, record, endpoint.traffic),
        )
        self._lobby.introductions_only = introductions_only
        self._lobby.observed = endpoint.observed
        return self._lobby

    def attach(self, world: ProcessWorld) -> None:
        """Publish what `world` is doing, and end its wait for admission if the members reject this machine."""
        assert self._lobby is not None
        self.doing.activity = world.activity
        self._lobby.on_refused = world.depart

    def is_expelled(self, peer: str) -> bool:
        return self._lobby is not None and self._lobby.is_expelled(peer)

    def weights(self, world: World) -> Weights:
        assert self._lobby is not None
        return manifest.weights(self._network.root, self._lobby.downloader, world.event)

    @property
    def turned_away(self) -> str:
        """The reason why the other members reject this machine, or an empty string."""
        return "" if self._lobby is None else self._lobby.turned_away


def may_train_alone(folder: RunFolder) -> bool:
    """Whether this machine began the run or has a checkpoint of it. Any other would train a model of its own."""
    if NetworkFolder(folder.root).is_host:
        return True
    return any(folder.checkpoints.glob(f"*/{MANIFEST}")) or any(folder.replicas("").rglob(MANIFEST))


def ledger_of(folder: RunFolder, peer: str) -> LedgerFiles:
    """A member's ledger, with a copy that survives a change of its run folder or label.

    The key in its name depends only on its machine and the run.
    """
    return LedgerFiles(state_folder() / "privacy" / f"{key_part(peer)}.json", folder.ledger(peer))


def _first(network: NetworkFolder, first: str) -> dict[str, str]:
    """Wait for the address of this machine's first worker."""
    until = time.monotonic() + FIRST_S
    while time.monotonic() < until:
        for view in network.views():
            if view.me == first:
                return {first: view.address}
        time.sleep(0.05)
    raise PeerLost(first, 0, f"has not begun the run within {FIRST_S:g} s")


def _log(line: str) -> None:
    with suppress(OSError):  # the disk may be full
        print(line, file=sys.stderr, flush=True)  # noqa: T201 - the worker's log
