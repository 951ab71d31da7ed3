"""A launcher's visit to a run or a relay, with an invitation or as a former member."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from shoal.errors import UserError
from shoal.runtime.launch.manifest import Progress, Taken, take
from shoal.transport.peering.address import Address
from shoal.transport.peering.admission import Doorkeeper
from shoal.transport.peering.dialing import NOT_ADMITTED
from shoal.transport.peering.downloads import Shelf
from shoal.transport.peering.endpoint import Endpoint
from shoal.transport.peering.invitation import MOST_PLACES, Contact, Invitation, RunCredentials
from shoal.transport.peering.keys import machine_secret, peer_name, public_key, worker_secret
from shoal.transport.peering.lobby import Lobby
from shoal.utils.pieces import Artifact

MEET_S = 60.0
"""How long a newcomer looks for a member."""
LOOK_S = 0.05


class UnreachableError(UserError):
    """Nobody who was sought has answered in time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Brought:
    """What a newcomer has brought home, where it has met whom, and the name of the invitation that it had.

    Args:
        clock_offset: seconds by which the run's clock is ahead of this machine's.
    """

    charter: RunCredentials
    came_with: str
    contacts: tuple[Contact, ...]
    taken: Taken
    clock_offset: float | None = None


class Guest:
    """A launcher's visit to a run or a relay; entered, it has been admitted.

    Args:
        invitation: None for a former member. Together with a `charter` it is the line of a relay, which is asked to
            serve that run.
        label: what a person calls this machine.
        charter: the run's secret, if this machine has it.
        contacts: whom a former member seeks.
        patience: seconds that the search may take; None: `MEET_S`.
    """

    def __init__(
        self,
        invitation: Invitation | None,
        label: str,
        *,
        charter: RunCredentials | None = None,
        contacts: Sequence[Contact] = (),
        patience: float | None = None,
        now: Callable[[], float] = time.time,
    ) -> None:
        self._invitation, self._patience = invitation, MEET_S if patience is None else patience
        self._to_relay = invitation is not None and charter is not None
        self._sought = contacts or (invitation.contacts if invitation else ())
        self._key = "--relay" if self._to_relay else "INVITATION" if invitation else "RUN"
        run = charter.run if charter else cast(Invitation, invitation).admits.run
        secret = worker_secret(machine_secret(), run)
        key = public_key(secret)
        self._door = Doorkeeper(
            peer_name(label, key), key, part="guest", charter=charter, invitation=invitation, now=now
        )
        self._links = Endpoint(self._door.me, secret, self._door, relays=relays_of(self._sought))
        self._lobby = Lobby(self._links, self._door, Shelf())

    async def __aenter__(self) -> Guest:
        """Raises:
        UserError: the invitation does not hold.
        UnreachableError: nobody answers.
        """
        await self._lobby.start()
        self._end = asyncio.get_running_loop().time() + self._patience
        try:
            for contact in self._sought:
                with suppress(ValueError):  # not an address
                    self._lobby.seek(contact.peer, contact.address)
            await self._wait(lambda: bool(self._lobby.here))
        except BaseException:
            await self._lobby.close(0.0)
            raise
        return self

    async def __aexit__(self, *failure: object) -> None:
        await self._lobby.close(1.0)

    @property
    def charter(self) -> RunCredentials:
        assert self._door.charter is not None, "who lets a guest in tells it the charter"
        return self._door.charter

    @property
    def contacts(self) -> tuple[Contact, ...]:
        """Whom this guest has heard of, those who are connected first."""
        known = self._lobby.whereabouts() | self._lobby.addresses
        return tuple(Contact(peer=peer, address=address) for peer, address in known.items())

    @property
    def clock_offset(self) -> float | None:
        """Seconds by which the run's clock is ahead of this machine's."""
        return self._door.clock_offset

    async def catalogue(self) -> Artifact:
        """Wait for a member that trains. Returns the parcel that lists what it gives to newcomers.

        Raises:
            UnreachableError: there is none.
        """
        await self._wait(lambda: self._door.catalogue is not None and bool(self._lobby.downloader.sources))
        assert self._door.catalogue is not None
        return self._door.catalogue

    async def take(self, home: Path, allowed: Collection[str], progress: Progress, **more: Any) -> Brought:
        """Take over what there is from whoever trains. Arguments and errors as of
        `shoal.runtime.launch.manifest.take`."""
        catalogue = await self.catalogue()
        host = min(self._lobby.downloader.sources)
        taken = await take(
            self._lobby.downloader, catalogue, host, allowed=allowed, home=home, progress=progress, **more
        )
        return Brought(
            charter=self.charter,
            came_with=self._invitation.admits.name if self._invitation else "",
            contacts=self.contacts,
            taken=taken,
            clock_offset=self.clock_offset,
        )

    async def _wait(self, until: Callable[[], bool]) -> None:
        """Seek all of whom I hear, until there is what I wait for."""
        while not until():
            self._lobby.seek_introduced()
            if told := next(filter(None, map(self._links.told, self._lobby.addresses)), None):
                raise UserError(told, key=self._key)
            if self._to_relay and NOT_ADMITTED in map(self._links.trouble, self._lobby.addresses):
                hint = "update Shoal there: before 0.2.0 a relay served only one run"
                raise UserError("the relay does not accept this run", key=self._key, hint=hint)
            if asyncio.get_running_loop().time() > self._end:
                raise self._unreachable()
            await asyncio.sleep(LOOK_S)

    def _unreachable(self) -> UnreachableError:
        """A firewall that drops packets looks like a machine that has left, so both are named."""
        here, said = self._lobby.here, list[str]()
        for peer, address in self._lobby.addresses.items():
            if peer not in here:
                places = " or ".join(Address.read(address).places[:MOST_PLACES])
                said.append(f"{peer}{places and f' at UDP {places}'}: {self._links.trouble(peer) or 'no answer'}")
        problem = f"{'the relay could not' if self._to_relay else 'no member could'} be reached"
        problem += f" within {self._patience:g} s" + (f" ({'; '.join(said)})" if said else "")
        if self._to_relay:
            hint = "is `shoal relay` running there, and is that UDP port open in its firewall?"
        elif relays := [peer for peer in sorted(here) if self._lobby.part(peer) == "relay"]:
            hint = f"the relay {relays[0]} answers, but none of them is connected to it: ask whether the run is over"
        else:
            hint = (
                "if they are still in the run, a firewall or router drops these packets: they can open that UDP port"
                " (--port, --address) or host with --relay, and send you a new invitation"
            )
        return UnreachableError(problem, hint=hint)


def relays_of(contacts: Iterable[Contact]) -> tuple[str, ...]:
    """URLs of iroh's own relays at which these are found; whoever seeks them there has to use them, too."""
    found = dict[str, None]()
    for contact in contacts:
        with suppress(ValueError):  # what it is will be said when it is called
            found |= dict.fromkeys(filter(None, [Address.read(contact.address).relay]))
    return tuple(found)


def charter_of(invitation: Invitation, label: str) -> tuple[RunCredentials, tuple[Contact, ...], float | None]:
    """Be a guest for a moment: the run's secret, whom I have heard of, and `Guest.clock_offset`."""

    async def go() -> tuple[RunCredentials, tuple[Contact, ...], float | None]:
        async with Guest(invitation, label) as guest:
            return guest.charter, guest.contacts, guest.clock_offset

    return asyncio.run(go())


def register(line: Invitation, charter: RunCredentials, label: str, now: Callable[[], float] = time.time) -> Contact:
    """Ask the relay that has printed `line` to serve the run of `charter`. Returns where the relay is.

    Raises:
        UserError: it cannot be reached, or refuses.
    """

    async def go() -> None:
        async with Guest(line, label, charter=charter, contacts=line.contacts[:1], now=now):
            pass

    if not line.contacts:
        raise UserError("this line names no relay", key="--relay", hint="paste the line that `shoal relay` prints")
    asyncio.run(go())
    return line.contacts[0]
