"""The private ``network`` folder of an elastic run: credentials, invitations and the current membership.

    runs/NAME-open/1/network/
      charter          the run's secret, which proves membership
      invitations      name and expiry of each invitation created here
      reach.json  upload-clock   port, address, relays and upload limit: see `shoal.club.reachability`
      contacts.json    last known addresses of members and relays, including former ones
      dial             contacts from newer invitations, which the running workers are to dial
      joined           present if this machine's workers last entered a run in progress, absent if they began alone
      keep             seconds for which they keep the result for a host that is absent at the end; 0 if absent
      ending           present if the host's workers are to end the run for all members
      clock            seconds by which the run's clock is ahead of this machine's
      name             this machine's ``--name``, as it was given
      progress.json    the step, the loss and the time left: see `shoal.roster.club`
      needs            a line on the memory that a friend needs, if that is much
      revoked          names of invitations revoked by any member
      came-with        name of the invitation that this machine joined with
      expelled         expelled members, with reasons
      organisers  orders.json   who may invite and expel: see `shoal.roster.rights`
      luggage.json  held.json  job.toml  plan.json   served to joining machines: see `members.manifest`
      peers/PEER.json  a local worker's view of its peers, written about once a second
      met/PEER.json    the members that it has met, with their machines and invitations
      totals/PEER.json every member's work and traffic: see `shoal.roster.totals`
      spent/PEER.json  the time breakdowns that it has received from peers, including former ones

A worker rereads `dial`, `revoked`, `expelled` and `organisers` whenever it writes its view, so any of the user's
processes can invite, revoke and expel through these files.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.roster.machines import machines_of
from shoal.roster.rights import Rights
from shoal.roster.time_breakdown import Spent
from shoal.roster.totals import Totals, plain_name
from shoal.transport.peering.invitation import MOST_CONTACTS, Contact, Invitation, RunCredentials
from shoal.transport.peering.keys import key_part
from shoal.utils import system
from shoal.utils.files import write_whole


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberView:
    """The status of a connected peer, as a local worker sees it.

    Args:
        part: "member", "guest" (about to join) or "relay".
        through: the peer that relays the traffic; None for a direct link.
        relay, public_relay, loss: as in `shoal.transport.peering.Way`.
        doing: the status that it reports: step, steps, tokens_per_s, doing.
        came_with: the name of the invitation that it reports having joined with.
    """

    peer: str
    part: str
    address: str = ""
    round_trip_s: float | None = None
    through: str | None = None
    relay: str | None = None
    public_relay: bool = False
    loss: float | None = None
    sent_bytes_per_s: float = 0.0
    received_bytes_per_s: float = 0.0
    doing: Mapping[str, Any] = field(default_factory=dict)
    came_with: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """A local worker's status and that of its peers at Unix time `at`.

    Args:
        observed: as `Endpoint.observed`.
        mismatches: the fields of each of `AdmissionControl.mismatches`.
    """

    me: str
    address: str
    at: float
    doing: Mapping[str, Any]
    others: tuple[MemberView, ...] = ()
    observed: list[str] = field(default_factory=list)
    mismatches: list[dict[str, Any]] = field(default_factory=list)


STALE_S = 20.0
"""A view older than this belongs to a worker that was killed or whose machine is asleep."""
APPLY_S = 3.0
"""How long a command waits for the local workers to read what it has written."""
MOST_KNOWN = 32
"""Maximum number of stored contacts."""
SKEW_S = 60.0
"""Clocks that differ by less count as equal."""


class NetworkFolder:
    """Reads and writes the ``network`` folder in the run folder `run`."""

    def __init__(self, run: Path) -> None:
        self.root = run / "network"
        self.reach = self.root / "reach.json"
        self.progress = self.root / "progress.json"
        self._views = self.root / "peers"

    def make(self, charter: RunCredentials) -> NetworkFolder:
        """Create the folder if it does not exist."""
        self.root.mkdir(mode=0o700, exist_ok=True)
        self._views.mkdir(exist_ok=True)
        if not (self.root / "charter").exists():
            write_whole(self.root / "charter", charter.secret.hex() + "\n")
        return self

    @property
    def charter(self) -> RunCredentials:
        """The run's credentials.

        Raises:
            UserError: the run is not elastic, or other users can read its secrets.
        """
        path = self.root / "charter"
        try:
            if not system.is_private(self.root):
                raise UserError(
                    "other users have access to it", file=str(self.root), hint=f"type: chmod 700 {self.root}"
                )
            return RunCredentials(bytes.fromhex(path.read_text(encoding="ascii")))
        except OSError, ValueError:
            hint = "`shoal host` starts an elastic run, `shoal join` joins one"
            raise UserError("this is not an elastic run", file=str(self.root.parent), hint=hint) from None

    def know(self, contacts: Iterable[Contact]) -> None:
        """Store `contacts` ahead of the older ones. Local workers keep trying to connect to them."""
        known = dict[str, Contact]()
        for each in (*contacts, *self.contacts()):
            known.setdefault(key_part(each.peer), each)
        listed = [[each.peer, each.address] for each in known.values()]
        write_whole(self.root / "contacts.json", json.dumps(listed[:MOST_KNOWN]))

    def contacts(self) -> list[Contact]:
        with suppress(FileNotFoundError):
            known = json.loads((self.root / "contacts.json").read_bytes())
            expelled = self.expelled()
            return [Contact(peer=peer, address=address) for peer, address in known if key_part(peer) not in expelled]
        return []

    def request_dial(self, contacts: Sequence[Contact]) -> None:
        """Store `contacts`, and have the running workers dial them at once."""
        self.know(contacts)
        write_whole(self.root / "dial", "\n".join([*self._lines("dial"), *map(json.dumps, map(asdict, contacts))]))

    def dial_requests(self) -> list[Contact]:
        """All since the workers have started, oldest first."""
        return [Contact(**json.loads(line)) for line in self._lines("dial")]

    @property
    def joined(self) -> bool:
        """Whether the local workers enter a run in progress rather than begin alone."""
        return (self.root / "joined").exists()

    def start(self, *, joined: bool) -> None:
        """Record how the workers are about to start, and remove the views left by killed ones."""
        if joined:
            write_whole(self.root / "joined", "")
        else:
            (self.root / "joined").unlink(missing_ok=True)
        for path in (self.root / "dial", self.root / "ending", self.progress, *self._views.glob("*.json")):
            path.unlink(missing_ok=True)

    @property
    def is_host(self) -> bool:
        """Whether this machine has begun the run."""
        return not self.came_with

    @property
    def keep_s(self) -> float:
        return float("".join(self._lines("keep")) or 0)

    def note_keeping(self, seconds: float) -> None:
        write_whole(self.root / "keep", f"{seconds:g}\n")

    @property
    def name(self) -> str:
        """Empty unless this machine's user has given one."""
        return "".join(self._lines("name"))

    def note_name(self, name: str | None) -> None:
        """None keeps an earlier one."""
        if name is not None:
            write_whole(self.root / "name", f"{plain_name(name)}\n")

    def is_ending(self) -> bool:
        return (self.root / "ending").exists()

    def request_ending(self) -> None:
        """Have the workers end the run for all members.

        Raises:
            UserError: this machine is not the host, or cannot write.
        """
        self.refuse_unless_host()
        try:
            (self.root / "ending").touch()
        except OSError as error:
            raise UserError(f"cannot be written: {error.strerror}", file=str(self.root)) from None

    def refuse_unless_host(self) -> None:
        if not self.is_host:
            hint = "to leave it, type: shoal leave"
            raise UserError("only its host can end this run for all", file=str(self.root.parent), hint=hint)

    @property
    def clock_offset(self) -> float:
        """Seconds by which the run's clock, which is its first host's, is ahead of this machine's."""
        return float("".join(self._lines("clock")) or 0)

    def note_clock(self, offset: float | None) -> None:
        if offset is not None:
            write_whole(self.root / "clock", f"{offset if abs(offset) > SKEW_S else 0:.0f}\n")

    def now(self) -> float:
        """Unix time on the run's clock."""
        return time.time() + self.clock_offset

    # -------------------------------------------------------------------------------------------------- invitations

    @property
    def rights(self) -> Rights:
        return Rights(self.root, lambda: self.charter.run, self.expelled())

    @property
    def needs(self) -> str:
        """The line of `shoal.club.needs`; empty if there is none."""
        return "".join(self._lines("needs"))

    def note_needs(self, text: str) -> None:
        if text:
            write_whole(self.root / "needs", f"{text}\n")
        else:
            (self.root / "needs").unlink(missing_ok=True)

    def _hosts(self) -> list[Contact]:
        """Contacts that can admit a joining machine: this machine, relays, then other members, nearest first.
        Each machine has one, since its workers leave together.

        Raises:
            UserError: no local worker is in the run, so no current address is known.
        """
        views = self.views()
        if not views:
            raise UserError("this machine is not in the run", file=str(self.root.parent), hint="join it again")
        contacts = [Contact(peer=view.me, address=view.address) for view in views]
        others = {seen.peer: seen for view in views for seen in view.others if seen.part != "guest" and seen.address}
        ordered = sorted(others.values(), key=lambda seen: (seen.part != "relay", seen.round_trip_s or 0.0, seen.peer))
        contacts[1:1] = [Contact(peer=seen.peer, address=seen.address) for seen in ordered]
        by_peer = dict[str, Contact]()
        for contact in (*contacts, *self.contacts()):  # a relay may not be connected yet
            by_peer.setdefault(contact.peer, contact)
        statuses = {seen.peer: seen.doing for seen in (*self.former_members(), *ordered)}
        statuses |= {view.me: view.doing for view in views}
        machine_of = {peer: workers[0] for workers in machines_of(statuses) for peer in workers}
        by_machine = dict[str, Contact]()
        for peer, contact in by_peer.items():
            by_machine.setdefault(machine_of.get(peer, peer), contact)
        return [*by_machine.values()]

    def invite(self, expires: float) -> Invitation:
        """Create an invitation that is valid until `expires`, a Unix time on this machine's clock.

        Raises:
            UserError: no local worker is in the run, so no current address is known, or this machine may not invite.
        """
        self.rights.refuse_unless_organiser("invite")
        invitation = self.charter.invite(expires=expires + self.clock_offset, contacts=self._hosts())
        self._append("invitations", [f"{invitation.admits.name} {int(invitation.admits.expires - self.clock_offset)}"])
        return self.rights.signed(invitation)

    def renewed(self, invitation: Invitation) -> Invitation:
        """`invitation` with the current contacts, and with a signature if it needs one. Raises as `_hosts`."""
        return self.rights.signed(replace(invitation, contacts=tuple(self._hosts()[:MOST_CONTACTS])))

    def invitations(self) -> dict[str, int]:
        """The invitations created here: name → expiry as Unix time."""
        return {name: int(end) for name, end in (line.split() for line in self._lines("invitations"))}

    def revoked(self) -> list[str]:
        return self._lines("revoked")

    def revoke(self, names: Iterable[str]) -> None:
        known = self.revoked()
        self._append("revoked", [name for name in dict.fromkeys(names) if name not in known])

    @property
    def came_with(self) -> str:
        """The name of the invitation that this machine joined with; empty if it began the run."""
        return "".join(self._lines("came-with"))

    def note_invitation(self, name: str) -> None:
        write_whole(self.root / "came-with", f"{name}\n")

    def expelled(self) -> dict[str, str]:
        """Expelled members: the key-derived part of the name → the reason."""
        return {part: why for part, _, why in (line.partition(" ") for line in self._lines("expelled"))}

    def expel(self, reasons: Mapping[str, str]) -> None:
        known = self.expelled()
        self._append(
            "expelled", [f"{part} {' '.join(why.split())}" for part, why in reasons.items() if part not in known]
        )

    # -------------------------------------------------------------------------------------------------- peer status

    def show(self, view: View) -> None:
        write_whole(self._views / f"{view.me}.json", json.dumps(asdict(view)))
        self._note_members(view)

    def _note_members(self, view: View) -> None:
        """Remember who the members in `view` are, so that they can be expelled after they have left."""
        path = self.root / "met" / f"{view.me}.json"
        before = _read_members(path)
        members = dict(before)
        for seen in view.others:
            if seen.part == "member":
                details = {"machine": seen.doing.get("machine"), "came_with": seen.came_with}
                members[seen.peer] = before.get(seen.peer, {}) | {key: each for key, each in details.items() if each}
        if members != before:
            path.parent.mkdir(exist_ok=True)
            write_whole(path, json.dumps(members))

    def former_members(self) -> list[MemberView]:
        """The members that a local worker knows, and that are neither connected nor expelled."""
        members = self.known_members()
        views = self.views()
        present = {view.me for view in views} | {seen.peer for view in views for seen in view.others}
        excluded = {*map(key_part, present), *self.expelled()}
        return [
            MemberView(peer=peer, part="member", doing=details, came_with=details.get("came_with", ""))
            for peer, details in members.items()
            if key_part(peer) not in excluded
        ]

    def expelled_with(self, invitation: str) -> list[str]:
        """The expelled workers that have joined with the invitation of this name."""
        expelled = self.expelled()
        met = self.known_members()
        return [peer for peer in met if key_part(peer) in expelled and met[peer].get("came_with") == invitation]

    def known_members(self) -> dict[str, dict[str, Any]]:
        """The members that a local worker has met or heard of, with their machines and invitations."""
        own = {key_part(path.stem) for path in (self.root / "totals").glob("*.json")}
        records = [record for part, record in Totals.read(self.root).records.items() if part not in own]
        members = {record.peer: record.model_dump(include={"machine", "came_with"}) for record in records}
        for path in sorted((self.root / "met").glob("[!.]*.json")):
            members |= _read_members(path)
        return members

    def hide(self, peer: str) -> None:
        """Remove the view of `peer`, which has left."""
        (self._views / f"{peer}.json").unlink(missing_ok=True)

    def views(self) -> list[View]:
        """The current view of each local worker in the run."""
        views = []
        for path in sorted(self._views.glob("[!.]*.json")):
            with suppress(OSError, ValueError):
                raw = json.loads(path.read_bytes())
                views.append(View(**raw | {"others": tuple(MemberView(**other) for other in raw["others"])}))
        return [view for view in views if time.time() - view.at < STALE_S]

    def await_workers(self) -> None:
        """Wait until the local workers have reread `revoked` and `expelled`, for at most `APPLY_S`."""
        written = time.time()
        deadline = time.monotonic() + APPLY_S
        while any(view.at <= written for view in self.views()) and time.monotonic() < deadline:
            time.sleep(0.05)

    def note_spent(self, me: str, others: Mapping[str, Spent]) -> None:
        """Store the time breakdowns that the worker `me` has received."""
        (self.root / "spent").mkdir(exist_ok=True)
        encoded = {peer: spent.encode() for peer, spent in others.items()}
        write_whole(self.root / "spent" / f"{me}.json", json.dumps(encoded))

    def spent(self) -> dict[str, Spent]:
        """The most recent time breakdown that any local worker has received from each peer."""
        breakdowns: dict[str, Spent] = {}
        for path in sorted((self.root / "spent").glob("[!.]*.json"), key=lambda path: path.stat().st_mtime_ns):
            with suppress(OSError, ValueError):
                decoded = {peer: Spent.decode(value) for peer, value in json.loads(path.read_bytes()).items()}
                breakdowns |= {peer: spent for peer, spent in decoded.items() if spent is not None}
        return breakdowns

    def _lines(self, name: str) -> list[str]:
        with suppress(FileNotFoundError):
            return (self.root / name).read_text(encoding="utf-8").splitlines()
        return []

    def _append(self, name: str, lines: Iterable[str]) -> None:
        with (self.root / name).open("a", encoding="utf-8") as file:
            file.write("".join(f"{line}\n" for line in lines))


def _read_members(path: Path) -> dict[str, dict[str, Any]]:
    with suppress(OSError, ValueError):
        return json.loads(path.read_bytes())
    return {}
