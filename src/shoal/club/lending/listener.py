"""A lent machine's connection to its host. It admits no other key, so nobody else can give it work."""

from __future__ import annotations

from collections.abc import Callable

from shoal.club.lending.protocol import Channel, Introduction, LenderStatus, Order, WithRelay, key_of
from shoal.club.visit import relays_of
from shoal.transport.peering import Admitted, Door, Refused
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.invitation import Invitation
from shoal.transport.peering.keys import machine_secret, peer_name, public_key, worker_secret


class HostDoor:
    """Admits only the host of `standing`."""

    def __init__(self, me: str, standing: Invitation) -> None:
        self._host = standing.contacts[0]
        self._introduction = Introduction(peer=me, loan=standing.admits.name, proof=standing.admits.proof.hex())

    def greeting(self, to: bytes) -> bytes:
        return self._introduction.model_dump_json().encode()

    def admit(self, key: bytes, said: bytes) -> Admitted | Refused:
        if key != key_of(self._host):
            return Refused(f"this machine is lent only to {self._host.peer}")
        return Admitted(self._host.peer)


class Listener:
    """Stays in touch with the host of `standing` while this context is entered.

    Args:
        label: this machine's display name.
        note: called with a line for each refused caller.
    """

    def __init__(self, standing: Invitation, label: str, note: Callable[[str], None]) -> None:
        secret = worker_secret(machine_secret(), standing.admits.run)
        key = public_key(secret)
        me = peer_name(label, key)
        door: Door = HostDoor(me, standing)
        for relay in standing.contacts[1:]:
            door = WithRelay(door, relay, AdmissionControl(me, key, part="guest", invitation=standing))
        self._contacts = standing.contacts
        self._host = standing.contacts[0].peer
        self._channel = Channel(
            me, secret, door, Order.model_validate_json, relays=relays_of(standing.contacts), note=note
        )

    async def __aenter__(self) -> Listener:
        await self._channel.__aenter__()
        for contact in self._contacts:
            self._channel.seek(contact)
        return self

    async def __aexit__(self, *failure: object) -> None:
        await self._channel.__aexit__(*failure)

    @property
    def order(self) -> Order:
        """The host's latest order. One to join holds only while the host is connected."""
        order = self._channel.latest.get(self._host, Order())
        if order.state == "run" and not self._channel.is_connected(self._host):
            return Order()
        return order

    async def report(self, session: str, problem: str) -> None:
        """Call it regularly. Arguments as in `LenderStatus`."""
        status = LenderStatus(address=self._channel.address, session=session, problem=problem)
        await self._channel.repeat(self._host, status)
