"""Every member enforces who may invite and expel, whatever another one writes into its folder or sends."""

from __future__ import annotations

import asyncio
import json
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import pytest

from lobbies import CHARTER, Run
from shoal.runtime.members.status import StatusLobby, WorkerStatus
from shoal.runtime.roster.credentials import NetworkFolder
from shoal.transport.peering import Admitted
from shoal.transport.peering.address import Address
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.invitation import Contact, Invitation
from shoal.transport.peering.keys import key_part, peer_name, public_key
from shoal.transport.peering.organisers import Orders, SignedOrders


def secret(label: str) -> bytes:
    return label.encode().ljust(32)


def name(label: str) -> str:
    return peer_name(label, public_key(secret(label)))


def part(label: str) -> str:
    return key_part(name(label))


@dataclass
class Group:
    """Members with a network folder each, by their labels."""

    root: Path
    run: Run

    async def add(self, *labels: str) -> None:
        for label in labels:
            (self.root / label).mkdir(exist_ok=True)
            hosts = [name(label)] if label == "host" else []
            network = self.folder(label).make(CHARTER)
            lobby = partial(StatusLobby, network=network, doing=WorkerStatus(9), secret=secret(label), hosts=hosts)
            await self.run.peer(label, make=lobby)
        await self.settle()

    async def remove(self, label: str) -> None:
        del self.run.doors[name(label)]
        await self.run.lobbies.pop(name(label)).close(0)

    async def settle(self) -> None:
        """Let all read their folders, and hear from each other."""
        for _ in range(2):
            for lobby in self.run.lobbies.values():
                lobby._write()
            for _ in range(30):
                await asyncio.sleep(0)

    async def appoint(self, *labels: str) -> None:
        self.folder("host").rights.appoint(map(part, labels))
        await self.settle()

    def folder(self, label: str) -> NetworkFolder:
        return NetworkFolder(self.root / label)

    def door(self, label: str) -> AdmissionControl:
        return self.run.doors[name(label)]

    def admits(self, label: str, signer: str | None) -> bool:
        """Whether this member lets in a guest with the text of an invitation from `signer`."""
        key = public_key(secret(label))
        contact = Contact(peer=name(label), address=str(Address(key, ("192.0.2.1:4433",))))
        invitation = CHARTER.invite(expires=time.time() + 60, contacts=[contact])
        if signer is not None:
            invitation = replace(invitation, admits=invitation.admits.signed(secret(signer)))
        assert Invitation.find(str(invitation)) == invitation
        guest_key = public_key(secret("guest"))
        guest = AdmissionControl(name("guest"), guest_key, part="guest", invitation=invitation)
        return isinstance(self.door(label).admit(guest_key, guest.greeting(key)), Admitted)


@pytest.fixture
def group(tmp_path: Path) -> Group:
    return Group(tmp_path, Run())


def test_a_friend_can_expel_anybody_but_the_host(group: Group) -> None:
    async def test() -> None:
        await group.add("host", "anna", "bob")
        group.folder("anna").expel({part("host"): "", part("absent"): "noise"})
        for label in ("host", "bob"):
            group.run.lobbies[name("anna")]._tell(name(label), "lobby/expelled", json.dumps({part("host"): ""}))
        await group.settle()
        for label in ("host", "anna", "bob"):
            assert group.door(label).expelled == {part("absent"): "noise"}
        assert not group.run.lobbies[name("host")].turned_away
        assert group.admits("bob", None)
        await group.run.close()

    asyncio.run(test())


def test_in_a_reserved_run_nothing_that_a_friend_does_counts(group: Group) -> None:
    async def test() -> None:
        await group.add("host", "anna", "bob")
        await group.appoint()
        group.folder("anna").expel({part("bob"): ""})
        group.folder("anna").revoke(["aaaaaaaa"])
        await group.settle()
        assert not group.door("anna").expelled

        coup = SignedOrders.of(Orders(revision=9, hosts=[part("anna")], expelled={part("bob"): ""}), secret("anna"))
        forgery = coup.model_copy(update={"key": public_key(secret("host")).hex()})
        messages = [("orders", coup.model_dump_json()), ("orders", forgery.model_dump_json())]
        messages += [("expelled", json.dumps({part("bob"): ""})), ("revoked", "aaaaaaaa")]
        group.door("anna").expel({part("bob"): ""})
        anna_key = public_key(secret("anna"))
        for label in ("host", "bob"):
            group.door(label).admit(anna_key, group.door("anna").greeting(public_key(secret(label))))
            for kind, word in messages:
                group.run.lobbies[name("anna")]._tell(name(label), f"lobby/{kind}", word)
        await group.settle()
        for label in ("host", "bob"):
            assert not group.door(label).expelled and not group.door(label).revoked
            assert not group.run.lobbies[name(label)].turned_away
        for label in ("host", "anna", "bob"):
            assert [group.admits(label, signer) for signer in (None, "anna", "host")] == [False, False, True]
        await group.run.close()

    asyncio.run(test())


def test_an_organisers_orders_reach_a_newcomer_after_their_author_and_the_host_have_left(group: Group) -> None:
    async def test() -> None:
        await group.add("host", "anna", "bob", "troll")
        await group.appoint("anna")
        await group.remove("host")
        group.folder("anna").expel({part("troll"): "rude"})
        await group.settle()
        assert group.run.lobbies[name("troll")].turned_away == "this machine was expelled from the run: rude"
        for label in ("troll", "anna", "bob"):
            await group.remove(label)

        await group.add("bob", "late")  # bob has only its folder
        assert group.door("late").expelled == {part("troll"): "rude"}
        assert [group.admits("late", signer) for signer in ("bob", "anna", "host")] == [False, True, True]
        await group.run.close()

    asyncio.run(test())


def test_a_dismissed_organiser_loses_its_invitations_but_its_expulsions_stay(group: Group) -> None:
    async def test() -> None:
        await group.add("host", "anna")
        await group.appoint("anna")
        appointment = group.folder("host").rights.orders()[0]
        group.folder("anna").expel({part("troll"): ""})
        await group.settle()
        await group.appoint()
        await group.add("late")
        group.run.lobbies[name("late")].obey(appointment)  # it is out of date
        assert group.door("late").expelled.keys() == {part("troll")}
        assert not group.admits("late", "anna")

        group.folder("host").rights.appoint(None)
        await group.settle()
        assert group.admits("late", None)
        await group.run.close()

    asyncio.run(test())
