"""Somebody with an invitation: found by those whom it names, and let in."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.launch.luggage import Progress, Taken, take
from shoal.peering.address import Address
from shoal.peering.door import Doorkeeper
from shoal.peering.endpoint import Endpoint
from shoal.peering.invitation import Charter, Contact, Invitation
from shoal.peering.keys import machine_secret, peer_name, public_key, worker_secret
from shoal.peering.lobby import Lobby
from shoal.peering.parcels import Shelf

MEET_S = 60.0
"""How long a newcomer looks for a member."""
LOOK_S = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class Brought:
    """What a newcomer has brought home, where it has met whom, and the name of the invitation that it had."""

    charter: Charter
    came_with: str
    contacts: tuple[Contact, ...]
    taken: Taken


class Guest:
    """Somebody with an invitation; entered, it has been let in.

    Args:
        label: what a person calls this machine.
    """

    def __init__(self, invitation: Invitation, label: str) -> None:
        self._invitation = invitation
        secret = worker_secret(machine_secret(), invitation.admits.run)
        key = public_key(secret)
        self._door = Doorkeeper(peer_name(label, key), key, part="guest", invitation=invitation)
        self._links = Endpoint(self._door.me, secret, self._door, relays=relays_of(invitation.contacts))
        self._lobby = Lobby(self._links, self._door, Shelf())

    async def __aenter__(self) -> Guest:
        """Raises:
        UserError: nobody answers, or the invitation does not hold.
        """
        await self._lobby.start()
        try:
            for contact in self._invitation.contacts:
                self._lobby.seek(contact.peer, contact.address)
            await self._wait(lambda: self._door.charter is not None)
        except BaseException:
            await self._lobby.close(0.0)
            raise
        return self

    async def __aexit__(self, *failure: object) -> None:
        await self._lobby.close(1.0)

    @property
    def charter(self) -> Charter:
        assert self._door.charter is not None, "who lets a guest in tells it the charter"
        return self._door.charter

    @property
    def contacts(self) -> tuple[Contact, ...]:
        """Whom this guest has heard of."""
        return tuple(Contact(peer=peer, address=address) for peer, address in self._lobby.addresses.items())

    async def take(self, home: Path, allowed: Collection[str], progress: Progress, **more: Any) -> Brought:
        """Take over what there is from whoever trains. Arguments and errors as of `shoal.launch.luggage.take`."""
        sources = self._lobby.porter.sources
        await self._wait(lambda: self._door.catalogue is not None and bool(sources))
        assert self._door.catalogue is not None
        host = min(sources)
        taken = await take(
            self._lobby.porter, self._door.catalogue, host, allowed=allowed, home=home, progress=progress, **more
        )
        came_with = self._invitation.admits.name
        return Brought(charter=self.charter, came_with=came_with, contacts=self.contacts, taken=taken)

    async def _wait(self, until: Callable[[], bool]) -> None:
        """Seek all of whom I hear, until there is what I wait for."""
        loop = asyncio.get_running_loop()
        end = loop.time() + MEET_S
        while not until():
            for peer, address in self._door.heard_of.items():
                if peer not in self._lobby.addresses:
                    self._lobby.seek(peer, address)
            if told := next(filter(None, map(self._links.told, self._lobby.addresses)), None):
                raise UserError(told, key="INVITATION")
            if loop.time() > end:
                said = "; ".join(f"{p}: {self._links.trouble(p) or 'no answer'}" for p in self._lobby.addresses)
                mend = "are they still in the run? Ask a member for another invitation"
                raise UserError(f"no member could be reached within {MEET_S:g} s ({said})", mend=mend)
            await asyncio.sleep(LOOK_S)


def relays_of(contacts: Iterable[Contact]) -> tuple[str, ...]:
    """URLs of iroh's own relays at which these are found; whoever seeks them there has to use them, too."""
    found = dict[str, None]()
    for contact in contacts:
        with suppress(ValueError):  # what it is will be said when it is called
            found |= dict.fromkeys(filter(None, [Address.read(contact.address).relay]))
    return tuple(found)


def charter_of(invitation: Invitation, label: str) -> tuple[Charter, tuple[Contact, ...]]:
    """Be a guest for a moment: what makes a member, and whom I have heard of."""

    async def go() -> tuple[Charter, tuple[Contact, ...]]:
        async with Guest(invitation, label) as guest:
            return guest.charter, guest.contacts

    return asyncio.run(go())
