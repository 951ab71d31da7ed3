"""The launcher's part in connecting members: its options, new addresses for running workers, and notes on peers."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path

import shoal
from shoal.club.reachability import RELAY_REMEDY, Reach
from shoal.club.visit import relays_of
from shoal.errors import UserError
from shoal.launcher.events import Emit, Note, phase
from shoal.launcher.spec import Elastic
from shoal.roster.active_runs import active_run
from shoal.roster.credentials import NetworkFolder, View
from shoal.transport.peering.admission import Mismatch
from shoal.transport.peering.invitation import Contact, Invitation
from shoal.transport.peering.keys import key_part
from shoal.utils.installation import full_version
from shoal.utils.text import MOST_NAMES, names

DIAL_S = 30.0
"""How long a command waits for the running workers to reach the addresses that it has given them."""
POLL_S = 0.1
RELAYED_S = 5.0
"""Traffic that is on a relay for this long has found no direct path."""


def reach_of(placement: Elastic) -> tuple[Reach, Invitation | None]:
    """The connection options, and the line of ``shoal relay`` if one was given."""
    words = " ".join(relay for relay in placement.relays if relay not in placement.relay_urls)
    reach = Reach(
        port=placement.port,
        address=placement.address,
        relays=placement.relay_urls,
        upload_bytes_per_s=placement.upload_bytes_per_s,
    )
    try:
        return reach, Invitation.find(words) if words else None
    except UserError as error:
        hint = "write `public`, the URL of an iroh relay, or the whole line that `shoal relay` prints"
        raise UserError(error.problem, key="--relay", value=error.value, hint=hint) from None


def update_running_member(invitation: Invitation, emit: Emit) -> bool:
    """If this machine is in the run, have it dial the contacts that it is not connected to. False if there are none.

    Raises:
        UserError: none of them answers.
    """
    run = active_run(invitation.admits.run)
    if run is None:
        return False
    network = NetworkFolder(run.folder)
    present = _present(network)
    missing = [contact for contact in invitation.contacts if key_part(contact.peer) not in present]
    if not missing or not network.charter.wrote(invitation.admits):
        return False
    network.request_dial(missing)
    deadline = time.monotonic() + DIAL_S
    with phase(emit, f"dialling {_names(missing)}"):
        while not (reached := [contact for contact in missing if key_part(contact.peer) in _present(network)]):
            if time.monotonic() > deadline:
                raise _no_answer(run.folder, missing)
            time.sleep(POLL_S)
    report = {"kind": "connected", "folder": str(run.folder), "peers": [contact.peer for contact in reached]}
    emit(Note(f"the run in {run.folder} is now connected to {_names(reached)}", report))
    return True


def _present(network: NetworkFolder) -> set[str]:
    views = network.views()
    return {key_part(view.me) for view in views} | {key_part(other.peer) for view in views for other in view.others}


def _names(contacts: Sequence[Contact]) -> str:
    return names(contact.peer for contact in contacts)


def _no_answer(folder: Path, contacts: Sequence[Contact]) -> UserError:
    own = [Contact(peer=view.me, address=view.address) for view in NetworkFolder(folder).views()]
    hint = "this machine stays in the run and keeps dialling; is their UDP port open?"
    if relays_of(contacts) and not relays_of(own):
        hint = "to use their relay, type `shoal leave`, and then repeat this command"
    return UserError(f"no answer from {_names(contacts)} within {DIAL_S:g} s", file=str(folder), hint=hint)


class RelayWatch:
    """Notices the peers whose traffic stays on an iroh relay or is forwarded by another peer, once for each."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}
        self._noted = set[str]()
        self._count_at = MOST_NAMES + 1
        """Beyond the first few, members are only counted, whenever their number has doubled."""

    def notes(self, view: View) -> Iterator[Note]:
        relayed = [other for other in view.others if other.relay or other.through]
        self._since = {other.peer: self._since.get(other.peer, view.at) for other in relayed}
        for other in relayed:
            if other.peer in self._noted or view.at < self._since[other.peer] + RELAYED_S:
                continue
            self._noted.add(other.peer)
            way = f"is forwarded by {other.through}" if other.through else f"stays on the relay {other.relay}"
            text = f"no direct path to {other.peer}: traffic {way}"
            if other.public_relay:
                text += f", which is rate-limited and carries no model weights; {RELAY_REMEDY}"
            report = {"peer": other.peer, "relay": other.relay or other.through, "public": other.public_relay}
            yield Note(text if len(self._noted) <= MOST_NAMES else "", {"kind": "relayed", **report})
        if len(self._noted) >= self._count_at:
            self._count_at = 2 * len(self._noted)
            yield Note(f"no direct path to {len(self._noted)} members so far; `shoal peers` shows their paths")


class VersionWatch:
    """Notices the machines that have tried to join with another protocol, once for each."""

    def __init__(self) -> None:
        self._noted = set[str]()

    def notes(self, views: Sequence[View]) -> Iterator[Note]:
        for mismatch in [Mismatch(**fields) for view in views for fields in view.mismatches]:
            if key_part(mismatch.peer) not in self._noted:
                self._noted.add(key_part(mismatch.peer))
                yield Note(_mismatch_text(mismatch), {"kind": "mismatch", **asdict(mismatch)})


def _mismatch_text(mismatch: Mismatch) -> str:
    theirs = (
        f"shoal {mismatch.version} (protocol {mismatch.protocol})" if mismatch.protocol else "another version of Shoal"
    )
    remedy = "that machine needs an update"
    if mismatch.protocol > shoal.PROTOCOL:
        remedy = "the run's machines need an update, and can then resume"
    ours = f"{full_version()} (protocol {shoal.PROTOCOL})"
    return f"{mismatch.peer} cannot train here: it has {theirs}, and this run uses {ours}; {remedy}"
