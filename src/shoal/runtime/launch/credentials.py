"""What an open run keeps beside its plan, for its user's eyes alone: who may take part, and who is there.

    runs/NAME-open/1/network/
      charter          the secret that makes a member
      invitations      those that were made here: a name and an end each
      reach.json       port, address and relays: see `shoal.runtime.launch.reachability`
      contacts.json    the last known addresses of members and relays, those who have left included
      joined           present if this machine's workers last entered a run in progress, absent if they began alone
      clock            seconds by which the run's clock is ahead of this machine's
      revoked          names of those that were ended, whoever did it
      came-with        the name of the one with which this machine has come
      expelled         who is let in no more, and why
      luggage.json  held.json  job.toml  plan.json   what newcomers are given: see `shoal.runtime.launch.manifest`
      peers/PEER.json  what a worker of this machine sees of the others, written about once a second
      spent/PEER.json  what it has heard of how each of them spends its time, those who have left included

The run's worker reads `revoked` and `expelled` as often as it writes, so any process of the user can revoke and expel,
and invite by itself.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.runtime.launch.time_breakdown import Spent
from shoal.transport.peering.invitation import MOST_CONTACTS, Contact, Invitation, RunCredentials
from shoal.transport.peering.keys import key_part
from shoal.utils.files import locked, write_whole


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """One of the others, as a worker of this machine sees it.

    Args:
        part: "member", "guest" (about to join) or "relay".
        through: who forwards what is sent; None where the way is direct.
        doing: what it says of itself: step, steps, tokens_per_s, doing.
        came_with: the name of the invitation with which it has come, as it says.
    """

    peer: str
    part: str
    address: str = ""
    round_trip_s: float | None = None
    through: str | None = None
    sent_bytes_per_s: float = 0.0
    received_bytes_per_s: float = 0.0
    doing: Mapping[str, Any] = field(default_factory=dict)
    came_with: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """What a worker of this machine sees. `at` in seconds since 1970."""

    me: str
    address: str
    at: float
    doing: Mapping[str, Any]
    others: tuple[Seen, ...] = ()


STALE_S = 20.0
"""A worker that has shown nothing for so long was killed, or its machine sleeps."""
MOST_KNOWN = 32
"""Contacts that are remembered."""
SKEW_S = 60.0
"""Clocks that differ by less count as equal."""


class Network:
    """Args: run: its folder."""

    def __init__(self, run: Path) -> None:
        self.root = run / "network"
        self.reach = self.root / "reach.json"
        self._views = self.root / "peers"

    def make(self, charter: RunCredentials) -> Network:
        """Create the folder, unless it is there."""
        self.root.mkdir(mode=0o700, exist_ok=True)
        self._views.mkdir(exist_ok=True)
        if not (self.root / "charter").exists():
            write_whole(self.root / "charter", charter.secret.hex() + "\n")
        return self

    @property
    def charter(self) -> RunCredentials:
        """Raises:
        UserError: this is no open run, or others may read its secrets.
        """
        path = self.root / "charter"
        try:
            if self.root.stat().st_mode & 0o077:
                raise UserError("others may look into it", file=str(self.root), hint=f"type: chmod 700 {self.root}")
            return RunCredentials(bytes.fromhex(path.read_text(encoding="ascii")))
        except (OSError, ValueError):
            hint = "`shoal host` begins an open run, `shoal join` joins one"
            raise UserError("this is no open run", file=str(self.root.parent), hint=hint) from None

    def know(self, contacts: Iterable[Contact]) -> None:
        """Remember where others are, ahead of those known before. The workers of this machine keep seeking them."""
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

    @property
    def joined(self) -> bool:
        """Whether the workers of this machine enter a run in progress, rather than begin by themselves."""
        return (self.root / "joined").exists()

    def start(self, *, joined: bool) -> None:
        """Workers are about to start. Removes the views that killed ones have left behind."""
        if joined:
            write_whole(self.root / "joined", "")
        else:
            (self.root / "joined").unlink(missing_ok=True)
        for path in self._views.glob("*.json"):
            path.unlink(missing_ok=True)

    @property
    def clock_offset(self) -> float:
        """Seconds by which the run's clock, which is its first host's, is ahead of this machine's."""
        return float("".join(self._lines("clock")) or 0)

    def note_clock(self, offset: float | None) -> None:
        if offset is not None:
            write_whole(self.root / "clock", f"{offset if abs(offset) > SKEW_S else 0:.0f}\n")

    def now(self) -> float:
        """Seconds since 1970 on the run's clock."""
        return time.time() + self.clock_offset

    # -------------------------------------------------------------------------------------------------- invitations

    def _hosts(self) -> list[Contact]:
        """Who can let a newcomer in: this machine, relays, and the others, the nearest first.

        Raises:
            UserError: no worker of this machine takes part, so nobody knows where to send the newcomer.
        """
        views = self.views()
        if not views:
            raise UserError("nobody here takes part in this run", file=str(self.root.parent), hint="join it again")
        contacts = [Contact(peer=view.me, address=view.address) for view in views]
        others = {seen.peer: seen for view in views for seen in view.others if seen.part != "guest" and seen.address}
        ordered = sorted(others.values(), key=lambda seen: (seen.part != "relay", seen.round_trip_s or 0.0, seen.peer))
        contacts[1:1] = [Contact(peer=seen.peer, address=seen.address) for seen in ordered]
        told = dict[str, Contact]()
        for contact in (*contacts, *self.contacts()):  # a relay may not be connected yet
            told.setdefault(contact.peer, contact)
        return [*told.values()]

    def invite(self, expires: float) -> Invitation:
        """An invitation that holds until `expires`, in seconds since 1970 on this machine's clock.

        Raises:
            UserError: no worker of this machine takes part, so nobody knows where to send the newcomer.
        """
        made = self.charter.invite(expires=expires + self.clock_offset, contacts=self._hosts())
        self._append("invitations", [f"{made.admits.name} {int(made.admits.expires - self.clock_offset)}"])
        return made

    def renewed(self, invitation: Invitation) -> Invitation:
        """The same one, which names those who are there by now. Raises as `invite`."""
        return replace(invitation, contacts=tuple(self._hosts()[:MOST_CONTACTS]))

    def invitations(self) -> dict[str, int]:
        """Those that were made here: name → end, in seconds since 1970."""
        return {name: int(end) for name, end in (line.split() for line in self._lines("invitations"))}

    def revoked(self) -> list[str]:
        return self._lines("revoked")

    def revoke(self, names: Iterable[str]) -> None:
        known = self.revoked()
        self._append("revoked", [name for name in dict.fromkeys(names) if name not in known])

    @property
    def came_with(self) -> str:
        """The name of the invitation with which this machine has come; empty if it began the run."""
        return "".join(self._lines("came-with"))

    def note_invitation(self, name: str) -> None:
        write_whole(self.root / "came-with", f"{name}\n")

    def expelled(self) -> dict[str, str]:
        """Who is let in no more, by the part of the name that follows from the key → why."""
        return {part: why for part, _, why in (line.partition(" ") for line in self._lines("expelled"))}

    def expel(self, whom: Mapping[str, str]) -> None:
        known = self.expelled()
        self._append("expelled", [f"{part} {' '.join(why.split())}" for part, why in whom.items() if part not in known])

    # ----------------------------------------------------------------------------------------------------- who is there

    def show(self, view: View) -> None:
        write_whole(self._views / f"{view.me}.json", json.dumps(asdict(view)))

    def hide(self, peer: str) -> None:
        """`peer` takes part no more."""
        (self._views / f"{peer}.json").unlink(missing_ok=True)

    def views(self) -> list[View]:
        """What each worker of this machine sees; none where none takes part."""
        found = []
        for path in sorted(self._views.glob("[!.]*.json")):
            with suppress(OSError, ValueError):
                raw = json.loads(path.read_bytes())
                found.append(View(**raw | {"others": tuple(Seen(**other) for other in raw["others"])}))
        return [view for view in found if time.time() - view.at < STALE_S]

    def note_spent(self, me: str, others: Mapping[str, Spent]) -> None:
        """Write down what the worker `me` has heard of the `others`."""
        (self.root / "spent").mkdir(exist_ok=True)
        told = {peer: spent.told() for peer, spent in others.items()}
        write_whole(self.root / "spent" / f"{me}.json", json.dumps(told))

    def spent(self) -> dict[str, Spent]:
        """What the workers of this machine have heard of others, by the last one that has heard of them."""
        found: dict[str, Spent] = {}
        for path in sorted((self.root / "spent").glob("[!.]*.json"), key=lambda path: path.stat().st_mtime_ns):
            with suppress(OSError, ValueError):
                heard = {peer: Spent.heard(told) for peer, told in json.loads(path.read_bytes()).items()}
                found |= {peer: spent for peer, spent in heard.items() if spent is not None}
        return found

    def _lines(self, name: str) -> list[str]:
        with suppress(FileNotFoundError):
            return (self.root / name).read_text(encoding="utf-8").splitlines()
        return []

    def _append(self, name: str, lines: Iterable[str]) -> None:
        with (self.root / name).open("a", encoding="utf-8") as file:
            file.write("".join(f"{line}\n" for line in lines))


@dataclass(frozen=True, slots=True)
class Going:
    """An open run that goes on here, and the process that a signal asks to leave it."""

    folder: Path
    process: int


@contextmanager
def noted(folder: Path) -> Iterator[None]:
    """While it is entered, this process takes part in the run, and `going` finds it from any folder."""
    place = state_folder() / "open"
    place.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = place / f"{os.getpid()}.json"
    aside = path.with_name(f".{path.name}")
    write_whole(aside, json.dumps({"folder": str(folder.resolve())}))
    with locked(aside):  # the lock ends with the process, whereas its number may pass to another one
        aside.replace(path)
        try:
            yield
        finally:
            path.unlink(missing_ok=True)


def going() -> list[Going]:
    """The open runs that this user's processes take part in, by their folders."""
    found = []
    for path in (state_folder() / "open").glob("[!.]*.json"):
        with suppress(OSError, ValueError, LookupError):
            folder, process = Path(json.loads(path.read_bytes())["folder"]), int(path.stem)
            if is_going_on(path) and is_going_on(folder):
                found.append(Going(folder, process))
            else:  # it was killed
                path.unlink()
    return sorted(found, key=lambda run: run.folder)


def refuse_twice(run: bytes) -> None:
    """A machine has one identity in a run, so only one command of it can take part.

    Raises:
        UserError: this machine is in the run with the id `run`.
    """
    for each in going():
        try:
            same = Network(each.folder).charter.run == run
        except UserError:
            continue
        if same:
            hint = "`shoal peers` shows it; for more workers here, type `shoal leave` and join again with --workers N"
            raise UserError("this machine is in that run already", file=str(each.folder), hint=hint)


def is_going_on(run: Path) -> bool:
    """Whether a process of this machine works on the run in this folder."""
    with locked(run) as ours:
        return not ours


def find(run: Path | None) -> Going:
    """The one in the folder `run`; where none is named, the only one.

    Raises:
        UserError: it does not go on, or there are several, or none.
    """
    there = going()
    if run is not None:
        root = run.resolve()
        there = [each for each in there if root in (each.folder, each.folder.parent)]
    if len(there) == 1:
        return there[0]
    names = ", ".join(str(each.folder) for each in there)
    if there:
        raise UserError(f"several open runs go on here: {names}", key="RUN", hint="name one of them")
    hint = "`shoal host JOB` begins one, `shoal join INVITATION` joins one"
    raise UserError("no such open run goes on here", key="RUN", value=run and str(run), hint=hint)


def state_folder() -> Path:
    """``$XDG_STATE_HOME/shoal``, or ``~/.local/state/shoal``."""
    home = os.environ.get("XDG_STATE_HOME", "")
    return (Path(home) if home else Path.home() / ".local" / "state") / "shoal"
