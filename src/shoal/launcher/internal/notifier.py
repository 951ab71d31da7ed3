"""Follows an elastic run's membership, and emits invitations, arrivals and departures."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from types import TracebackType

from shoal.club.reachability import access_of
from shoal.errors import UserError
from shoal.launcher.internal.connecting import RelayWatch, VersionWatch
from shoal.launcher.internal.download_notes import DownloadNotes
from shoal.launcher.internal.recording import Recorder
from shoal.launcher.internal.stalls import stall_cause
from shoal.launcher.invitation_texts import (
    invitation_json,
    more_members_text,
    offer_text,
    public_address_text,
)
from shoal.roster.club import RunProgress
from shoal.roster.credentials import NetworkFolder, View
from shoal.roster.machines import machines_of
from shoal.transport.peering.engine import is_public_relay
from shoal.transport.peering.invitation import Invitation
from shoal.utils.text import MOST_NAMES, names, size

POLL_S = 0.5
CONTACT_POLLS = 4
"""How long the invitation waits for a known relay or member, which decides whether others can reach the run."""
DOWNLOAD_NOTE_S = 5.0
DOWNLOAD_NOTE_BYTES = 1e6
"""Download progress is noted at most this often, and only after this many further bytes."""


class MembershipNotifier:
    """A thread that emits notes while this context is entered.

    Args:
        invite_for: validity in seconds of the invitation that is made once others can join; None makes none.
    """

    def __init__(self, network: NetworkFolder, recorder: Recorder, invite_for: float | None, *, joined: bool) -> None:
        self._joined = joined
        self._network = network
        self._recorder = recorder
        self._invite_for = invite_for
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="membership", daemon=True)
        self._invitation: Invitation | None = None
        self._public_addresses = set[str]()
        self._relays = RelayWatch()
        self._versions = VersionWatch()
        self._contact_polls = CONTACT_POLLS if network.contacts() else 0
        self._members: set[str] | None = None
        self._names: dict[str, str] = {}
        self._downloads = DownloadNotes(recorder.note)
        self._stored: RunProgress | None = None
        self._received_bytes = 0
        self._noted_at = time.monotonic()

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._over.set()
        self._thread.join()
        self._downloads.finish()

    def _follow(self) -> None:
        while not self._over.wait(POLL_S):
            views = self._network.views()
            if not views:
                continue
            if self._contact_polls and not views[0].others:
                self._contact_polls -= 1
            elif self._invitation is None:
                self._invite()
            elif reason := self._why_void(self._invitation):
                self._invite(f"{reason}, so the earlier invitation no longer works\n")
            elif _knows_machines(views):
                self._renew_invitation(self._invitation)
            self._store_progress()
            self._downloads.update(views, time.monotonic())
            self._report_download(views[0])
            self._report_stall(views[0])
            for note in (*self._relays.notes(views[0]), *self._versions.notes(views)):
                self._recorder.note(note.text, note.data)
            others = [other for view in views for other in view.others if other.part == "member"]
            others = [other for other in others if not other.doing.get("newcomer")]
            if all(other.doing for other in others):  # until its status arrives, a worker's machine is unknown
                statuses = {other.peer: other.doing for other in others} | {view.me: view.doing for view in views}
                self._report_members({self._name(workers) for workers in machines_of(statuses)})
                self._recorder.name_machines(self._names)

    def _store_progress(self) -> None:
        """For ``shoal peers``."""
        progress = self._recorder.progress
        latest = RunProgress(
            step=progress.steps_done,
            steps=progress.steps,
            loss=progress.loss,
            held_out_loss=progress.held_out,
            left_s=progress.time_left,
        )
        if progress.steps and latest != self._stored:
            with suppress(OSError):
                latest.write(self._network)
                self._stored = latest

    def _name(self, workers: tuple[str, ...]) -> str:
        """A machine's name, which stays the same while its workers connect or leave one after another."""
        name = next((self._names[worker] for worker in workers if worker in self._names), workers[0])
        self._names |= dict.fromkeys(workers, name)
        return name

    def _invite(self, preface: str = "") -> None:
        if self._invite_for is None:
            return
        network = self._network
        with suppress(UserError, OSError):  # the worker has exited and reports why, or the disk is full
            invitation = network.invite(time.time() + self._invite_for)
            offer = offer_text(invitation, self._invite_for, access_of(invitation, network), network.needs)
            self._show(invitation, preface + offer)

    def _why_void(self, invitation: Invitation) -> str:
        """What has ended `invitation` as a side effect; empty if nothing has."""
        network = self._network
        if invitation.admits.name in network.revoked():
            expelled = network.expelled_with(invitation.admits.name)
            return f"{expelled[0]} was expelled" if expelled else ""
        is_reserved = network.rights.appointed() is not None
        return "only organisers may invite now" if is_reserved and not invitation.admits.signature else ""

    def _renew_invitation(self, invitation: Invitation) -> None:
        """Emit the invitation again when it lists twice as many members, or gains an address that is reachable from
        other networks: a router takes a few seconds to open a port."""
        with suppress(UserError):
            renewed = self._network.renewed(invitation)
            has_doubled = len(renewed.contacts) >= 2 * len(invitation.contacts)
            new_addresses = {way for way in renewed.ways_in() - self._public_addresses if not is_public_relay(way)}
            if access_of(renewed, self._network).kind != "address":
                new_addresses.clear()
            if (has_doubled or new_addresses) and invitation.admits.name not in self._network.revoked():
                text = more_members_text(renewed) if has_doubled else public_address_text(renewed, min(new_addresses))
                self._show(renewed, text)

    def _show(self, invitation: Invitation, text: str) -> None:
        self._invitation = invitation
        self._public_addresses |= invitation.ways_in()
        access = access_of(invitation, self._network)
        self._recorder.note(text, {"kind": "invitation", **invitation_json(invitation, access, self._network.needs)})

    def _report_download(self, view: View) -> None:
        """Report what a joiner has received: the traffic that measures its links, and the training state."""
        received_bytes = view.doing.get("received_bytes", 0)
        is_due = time.monotonic() > self._noted_at + DOWNLOAD_NOTE_S
        if "download" in view.doing:  # it has lines of its own
            return
        if is_due and received_bytes > self._received_bytes + DOWNLOAD_NOTE_BYTES:
            self._received_bytes = received_bytes
            self._noted_at = time.monotonic()
            self._recorder.note(f"joining: {size(received_bytes)} received so far")

    def _report_stall(self, view: View) -> None:
        contacts = [contact.peer for contact in self._network.contacts() if contact.peer != view.me]
        self._recorder.explain(stall_cause(view, contacts))

    def _report_members(self, members: set[str]) -> None:
        if self._members is None and len(members) < 2 and self._joined:
            return  # this worker has not met the others yet
        before = self._members
        self._members = members
        if before is None or before == members:
            return
        changes = [*_changes(members - before, "joined"), *_changes(before - members, "left")]
        self._recorder.note(f"{', '.join(changes)}: {len(members)} in the run")


def _changes(members: set[str], verb: str) -> list[str]:
    listed = sorted(members)
    return [f"{member} {verb}" for member in listed] if len(listed) <= MOST_NAMES else [f"{names(listed)} {verb}"]


def _knows_machines(views: Sequence[View]) -> bool:
    """Whether the status of every connected member, which names its machine, has arrived."""
    return all(other.doing for view in views for other in view.others if other.part == "member")
