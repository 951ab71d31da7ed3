"""The host's side of lending: a thread of the launcher that invites the lent machines to its run.

One key has one endpoint, so only one dispatcher of a user is active. That of a second run waits for the first to end.
"""

from __future__ import annotations

import asyncio
import gc
import hmac
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from shoal.club import reachability
from shoal.club.joining import label_of
from shoal.club.lending.loans import DispatcherView, LentMachine, Loans
from shoal.club.lending.protocol import POLL_S, Channel, Introduction, LenderStatus, Order, WithRelay
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.roster.credentials import NetworkFolder
from shoal.transport.peering import Admitted, Door, Refused
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.invitation import Contact, Invitation
from shoal.transport.peering.keys import fits, public_key
from shoal.utils import system
from shoal.utils.text import printable

INVITE_S = 3600.0
"""The validity of a run's invitation. It is replaced after half of that."""
MOST_MACHINES = 64
CLOSE_S = 5.0


class LenderDoor:
    """Admits the machines that have a standing invitation. Those with an ended one are admitted to be told so."""

    def __init__(self, loans: Loans) -> None:
        self._loans = loans
        self.loan_of: dict[Peer, str] = {}

    def greeting(self, to: bytes) -> bytes:
        return b"host"

    def admit(self, key: bytes, said: bytes) -> Admitted | Refused:
        with suppress(ValueError, KeyError, UserError):
            caller = Introduction.model_validate_json(said)
            loan = self._loans.record().loans[caller.loan]
            if fits(caller.peer, key) and hmac.compare_digest(caller.proof, loan.proof):
                self.loan_of[caller.peer] = caller.loan
                return Admitted(caller.peer)
        return Refused("it has no standing invitation")


class Dispatcher:
    """Serves the lent machines while this context is entered. It opens no connection unless there is a loan.

    Args:
        run: the network folder of the hosted run. Without one, it only learns its address and ends loans.
        note: called with a line for the host's screen.
        serve: the run needs the machines' layers after its last step.

    Attributes:
        has_ended: set it before the exit if the host has ended the run for all. Otherwise the machines stay in it.
        error: why it has given up.
    """

    def __init__(
        self, run: NetworkFolder | None = None, note: Callable[[str], None] = lambda line: None, *, serve: bool = False
    ) -> None:
        self._run = run
        self._note = note
        self._serve = serve
        self._loans = Loans()
        self._session = secrets.token_hex(8)
        self._invitations: dict[Peer, Invitation] = {}
        self._noted: dict[str, str] = {}
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._work, name="dispatcher", daemon=True)
        self.has_ended = False
        self.error: UserError | None = None

    def __enter__(self) -> Dispatcher:
        self._thread.start()
        return self

    def __exit__(self, *failure: object) -> None:
        self._over.set()
        self._thread.join(CLOSE_S)

    def _work(self) -> None:
        try:
            while not self._over.wait(POLL_S):
                if self._run is None or (self._loans.standing() and self._needs_machines()):
                    self._take_turn()
        except (UserError, OSError) as error:
            self.error = error if isinstance(error, UserError) else UserError(str(error))
            self._note(f"lent machines cannot be invited: {error}")

    def _take_turn(self) -> None:
        with system.locked(self._loans.root) as acquired:
            if acquired:
                with system.runner() as runner:
                    runner.run(self._dispatch())
                gc.collect()  # iroh keeps the port, which the next dispatcher needs, until its objects are freed
            elif self._run is not None:
                self._note_change("", "the lent machines are invited when the other run here has ended")

    def _needs_machines(self) -> bool:
        """A finished run that stays up for late members leaves the machines to the next one."""
        if self._run is None or self._serve:
            return True
        return not any(view.doing.get("doing") == "done" for view in self._run.views())

    async def _dispatch(self) -> None:
        """Serve until the run ends or the connection options change."""
        loans = self._loans
        view = loans.view()
        options = loans.connection_options()
        standing = loans.standing()
        door = LenderDoor(loans)
        async with self._channel(door) as channel:
            if (relay := loans.relay) is not None:
                channel.seek(relay.contacts[0])
            for peer, machine in view.machines.items():
                if machine.loan in standing or (self._run is None and not machine.was_dismissed):
                    channel.seek(Contact(peer=peer, address=machine.address))
            while True:
                view.revision = loans.record().revision
                if loans.connection_options() != options:
                    return
                is_last_round = self._over.is_set() or not self._needs_machines()
                await self._send_orders(channel, door, view)
                if is_last_round:
                    return
                await asyncio.sleep(POLL_S)

    def _channel(self, door: Door) -> Channel[LenderStatus]:
        loans = self._loans
        if (relay := loans.relay) is not None:
            key = public_key(loans.secret)
            guest = AdmissionControl(loans.peer, key, part="guest", charter=loans.network.charter, invitation=relay)
            door = WithRelay(door, relay.contacts[0], guest)
        options = reachability.links(loans.network.reach, 0)
        return Channel(loans.peer, loans.secret, door, LenderStatus.model_validate_json, **options)

    async def _send_orders(self, channel: Channel[LenderStatus], door: LenderDoor, view: DispatcherView) -> None:
        """Also updates `view`, and stores it if it has changed."""
        standing = self._loans.standing()
        for peer, loan in [*door.loan_of.items()]:
            if loan not in standing:
                self._revoke(peer)
            status = channel.latest.get(peer)
            if status is None or not channel.is_connected(peer):
                continue
            order = self._order_for(peer) if loan in standing else Order(state="ended")
            await channel.repeat(peer, order)
            view.machines.pop(peer, None)
            view.machines[peer] = LentMachine(
                loan=loan, address=status.address, seen_at=time.time() // 60 * 60, was_dismissed=loan not in standing
            )
            machine = f"the lent machine {label_of(peer)}"  # it has another key in the run
            if status.problem and status.session == self._session:
                self._note_change(peer, f"{machine} does not take part: {printable(status.problem)}")
            elif order.state == "run":
                self._note_change(peer, f"{machine} is invited")
        view.machines = dict([*view.machines.items()][-MOST_MACHINES:])
        view.address = channel.address
        if view != self._loans.view():
            with suppress(OSError):  # a full disk must not keep the machines out
                self._loans.show(view)

    def _order_for(self, peer: Peer) -> Order:
        """Each machine has an invitation of its own, because expelling a member revokes its invitation."""
        run = self._run
        if self.has_ended:
            return Order(state="stopped", session=self._session)
        if run is None or self._over.is_set() or not self._needs_machines():
            return Order()
        try:
            if peer not in self._invitations or run.now() > self._invitations[peer].admits.expires - INVITE_S / 2:
                self._invitations[peer] = run.charter.invite(expires=run.now() + INVITE_S, contacts=())
            invitation = run.renewed(self._invitations[peer])
        except UserError:  # the worker is starting or has exited
            return Order()
        return Order(state="run", session=self._session, invitation=str(invitation))

    def _revoke(self, peer: Peer) -> None:
        if self._run is not None and (invitation := self._invitations.pop(peer, None)) is not None:
            with suppress(OSError):
                self._run.revoke([invitation.admits.name])

    def _note_change(self, subject: str, line: str) -> None:
        if self._noted.get(subject) != line:
            self._noted[subject] = line
            self._note(line)
