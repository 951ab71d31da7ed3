"""The files in a run's ``network`` folder that say who may invite and expel.

organisers    at the host, the members that it has named; absent unless it has reserved those rights
orders.json   the organisers' signed orders, as the local workers know them
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from pydantic import TypeAdapter

from shoal.errors import UserError
from shoal.transport.peering.invitation import Invitation
from shoal.transport.peering.keys import machine_secret, peer_name, public_key, worker_secret
from shoal.transport.peering.organisers import Organisers, SignedOrders
from shoal.utils.files import write_whole

_ORDERS = TypeAdapter(list[SignedOrders])


class Rights:
    """Reads and writes those files in the network `folder`.

    Args:
        run: returns the run's ID. Only signing needs it, so a copy of the folder can be read without its secret.
        expelled: as for `Organisers`.
    """

    def __init__(self, folder: Path, run: Callable[[], bytes], expelled: Container[str]) -> None:
        self._folder = folder
        self._run = run
        self._expelled = expelled

    def appointed(self) -> list[str] | None:
        """What the host's user wants as `Orders.appointed`."""
        with suppress(FileNotFoundError):
            return (self._folder / "organisers").read_text(encoding="ascii").split()
        return None

    def appoint(self, parts: Iterable[str] | None) -> None:
        if parts is None:
            (self._folder / "organisers").unlink(missing_ok=True)
        else:
            write_whole(self._folder / "organisers", "".join(f"{part}\n" for part in sorted(parts)))

    def orders(self) -> list[SignedOrders]:
        with suppress(FileNotFoundError):
            return _ORDERS.validate_json((self._folder / "orders.json").read_bytes())
        return []

    def note_orders(self, orders: Sequence[SignedOrders]) -> None:
        write_whole(self._folder / "orders.json", _ORDERS.dump_json([*orders]))

    def organisers(self) -> Organisers:
        return Organisers(self._expelled, self.orders())

    def refuse_unless_organiser(self, action: str) -> None:
        """Raise a `UserError` unless this machine may do `action`, such as "invite"."""
        organisers = self.organisers()
        if organisers.is_reserved and not organisers.includes(self._own_name()):
            hint = "ask one of those that `shoal organisers` lists"
            raise UserError(f"only the host and those that it names may {action}", file=self._run_folder, hint=hint)

    def refuse_unless_host(self) -> None:
        if not self.organisers().is_host(self._own_name()):
            raise UserError("only its host can change who may invite and expel", file=self._run_folder)

    def signed(self, invitation: Invitation) -> Invitation:
        """`invitation` with this machine's signature, if the members ask for one."""
        if self.appointed() is None and not self.organisers().is_reserved:
            return invitation
        return replace(invitation, admits=invitation.admits.signed(self._secret()))

    def _secret(self) -> bytes:
        """The first worker's, which signs for its machine."""
        return worker_secret(machine_secret(), self._run())

    def _own_name(self) -> str:
        return peer_name("", public_key(self._secret()))

    @property
    def _run_folder(self) -> str:
        return str(self._folder.parent)
