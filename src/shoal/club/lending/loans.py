"""The host's record of its standing invitations, and of the machines that have used them.

STATE/borrowing/network/    as a run's folder of that name: the secret, the port and relays, and the ended invitations
  loans.json                a `LoanRecord`, which `shoal borrow` writes
  dispatcher.json           a `DispatcherView`, which the dispatcher writes
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from pydantic import BaseModel

from shoal.club.lending.folder import loans_folder
from shoal.club.reachability import Reach, Relays
from shoal.errors import UserError
from shoal.roster.credentials import NetworkFolder
from shoal.transport.peering.invitation import Invitation, Pass, RunCredentials
from shoal.transport.peering.keys import machine_secret, peer_name, public_key, worker_secret
from shoal.utils import system
from shoal.utils.files import write_whole


class Loan(BaseModel):
    """A standing invitation. `created_at` is a Unix time."""

    proof: str
    created_at: float


class LoanRecord(BaseModel):
    """The host's settings, and its standing invitations by their names.

    Args:
        label: the host's display name, which never changes.
        relay: the line of a `shoal relay`.
        revision: counts the requests for the dispatcher's address.
    """

    format: int = 1
    label: str = ""
    relay: str = ""
    revision: int = 0
    loans: dict[str, Loan] = {}


class LentMachine(BaseModel):
    """A machine that has come with the standing invitation `loan`. `seen_at` is a Unix time."""

    loan: str
    address: str
    seen_at: float
    was_dismissed: bool = False


class DispatcherView(BaseModel):
    """The dispatcher's address at `revision`, and all machines that it has met."""

    revision: int = 0
    address: str = ""
    machines: dict[str, LentMachine] = {}


class Loans:
    """Reads and writes this user's record."""

    def __init__(self) -> None:
        self.root = loans_folder()
        self.network = NetworkFolder(self.root)
        self._record = self.network.root / "loans.json"
        self._view = self.network.root / "dispatcher.json"

    def make(self) -> None:
        self.root.mkdir(parents=True, exist_ok=True)
        self.network.make(RunCredentials.new())

    @property
    def secret(self) -> bytes:
        """Of the dispatcher's key."""
        return worker_secret(machine_secret(), self.network.charter.run)

    @property
    def peer(self) -> str:
        """The dispatcher's name."""
        return peer_name(self.record().label, public_key(self.secret))

    @property
    def relay(self) -> Invitation | None:
        line = self.record().relay
        return Invitation.find(line) if line else None

    def relays_in_use(self) -> Relays | None:
        """Those through which the lent machines reach this one. None without a relay or a standing invitation."""
        with suppress(UserError, OSError, ValueError):  # the dispatcher reports a damaged record
            if self.standing():
                relays = Relays(urls=Reach.stored(self.network.reach).relays, line=self.relay)
                return relays if relays.urls or relays.line else None
        return None

    def record(self) -> LoanRecord:
        return _read(self._record, LoanRecord)

    def connection_options(self) -> object:
        """A value that changes with the port, the address or the relays."""
        return self.record().relay, self.network.reach.read_bytes()

    def standing(self) -> dict[str, Loan]:
        """The invitations that have not been ended."""
        loans = self.record().loans
        ended = self.network.revoked() if loans else ()
        return {name: loan for name, loan in loans.items() if name not in ended}

    def configure(self, label: str, relay: Invitation | None) -> None:
        with self._changing() as record:
            record.label = label
            record.relay = str(relay or "")

    def revise(self) -> int:
        """Ask the dispatcher to apply the connection options and write its address. Returns the new revision."""
        with self._changing() as record:
            record.revision += 1
        return record.revision

    def add(self, admits: Pass) -> None:
        with self._changing() as record:
            record.loans[admits.name] = Loan(proof=admits.proof.hex(), created_at=time.time())

    @contextmanager
    def _changing(self) -> Iterator[LoanRecord]:
        with system.locked(self.network.root, wait=True):
            record = self.record()
            yield record
            write_whole(self._record, record.model_dump_json())

    def view(self) -> DispatcherView:
        return _read(self._view, DispatcherView)

    def show(self, view: DispatcherView) -> None:
        write_whole(self._view, view.model_dump_json())


def _read[Stored: BaseModel](path: Path, kind: type[Stored]) -> Stored:
    try:
        return kind.model_validate_json(path.read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return kind()
    except OSError, ValueError:
        raise UserError("cannot be read", file=str(path), hint="delete it, and type `shoal borrow` again") from None
