"""Creates, lists and ends a host's standing invitations (`shoal borrow`), with or without an active run."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from shoal.club.joining import label_of, this_machine
from shoal.club.lending.dispatcher import Dispatcher
from shoal.club.lending.loans import Loans
from shoal.club.lending.protocol import POLL_S, STANDING
from shoal.club.visit import register, relays_of
from shoal.errors import UserError
from shoal.launcher.events import Emit
from shoal.launcher.internal.connecting import reach_of
from shoal.launcher.relay_consent import with_consent
from shoal.launcher.spec import Elastic
from shoal.transport.peering.invitation import Contact, Invitation

START_S = 20.0
DISMISS_S = 20.0
"""How long the machines of an ended invitation are dialled."""
ALL = "all"


def invite(placement: Elastic, emit: Emit) -> tuple[Invitation, str]:
    """A new standing invitation, and a line on where it works. Without connection options, the last ones stay.

    Raises:
        UserError: the relay does not answer, or the port is taken.
    """
    loans = Loans()
    try:
        loans.make()
        if placement.words() or not loans.record().revision:
            _configure(loans, with_consent(placement, emit))
        revision = loans.revise()
        if not _dispatch_until(lambda: loans.view().revision == revision, START_S):
            raise UserError("the run that serves the lent machines does not answer", hint="stop it, and try again")
        relays = () if loans.relay is None else loans.relay.contacts[:1]
        contacts = [Contact(peer=loans.peer, address=loans.view().address), *relays]
        invitation = loans.network.charter.invite(expires=STANDING, contacts=contacts)
        loans.add(invitation.admits)
    except OSError as error:
        raise UserError(f"cannot be written: {error.strerror}", file=str(loans.root)) from None
    if relays or relays_of(contacts):
        return invitation, "the runs that you host use the same relay"
    if invitation.ways_in():
        return invitation, f"it works while this machine is reachable at {min(invitation.ways_in())}, on the same port"
    return invitation, "it works only within this network; for a friend elsewhere, type: shoal borrow --relay public"


def _configure(loans: Loans, placement: Elastic) -> None:
    reach, relay = reach_of(placement)
    label = loans.record().label or this_machine()
    if relay is not None:
        reach = replace(reach, relays=reach.relays or relays_of(relay.contacts[:1]))
        if loans.relay is None or loans.relay.contacts[0].peer not in (contact.peer for contact in relay.contacts):
            register(relay, loans.network.charter, label)  # an active dispatcher may be connected to the known one
    reach.note(loans.network.reach)
    loans.configure(label, relay or loans.relay)


def standing_loans() -> list[dict[str, Any]]:
    """Each standing invitation, with the Unix times at which its machines were last seen."""
    loans = Loans()
    machines = loans.view().machines
    return [
        {
            "name": name,
            "created_at": loan.created_at,
            "machines": {peer: machine.seen_at for peer, machine in machines.items() if machine.loan == name},
        }
        for name, loan in loans.standing().items()
    ]


def end(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """End standing invitations. Returns their names, and those of their machines that could not be told.

    Args:
        words: each is the name of an invitation or of a machine, or `ALL`.

    Raises:
        UserError: a word names nothing, in which case none is ended.
    """
    loans = Loans()
    names = sorted({name for word in words for name in _named_by(word)})
    if not names:
        return [], []
    loans.network.revoke(names)

    def untold() -> list[str]:
        machines = loans.view().machines
        return [peer for peer, machine in machines.items() if machine.loan in names and not machine.was_dismissed]

    if untold():
        with suppress(UserError):  # they are ended anyway
            _dispatch_until(lambda: not untold(), DISMISS_S)
    return names, untold()


def _named_by(word: str) -> list[str]:
    names = list[str]()
    for loan in standing_loans():
        if word.lower() in (ALL, loan["name"], *loan["machines"], *map(label_of, loan["machines"])):
            names.append(loan["name"])
    if not names and word != ALL:
        raise UserError("no such invitation or machine", key="--end", value=word, hint="see `shoal borrow --list`")
    return names


def _dispatch_until(condition: Callable[[], bool], patience_s: float) -> bool:
    """Wait for `condition`, with a dispatcher of this process unless that of a run is active."""
    deadline = time.monotonic() + patience_s
    with Dispatcher() as dispatcher:
        while not condition() and time.monotonic() < deadline:
            if dispatcher.error is not None:
                raise dispatcher.error
            time.sleep(POLL_S)
    return condition()
