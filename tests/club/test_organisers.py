"""Every member enforces who may invite and expel, whatever another one writes into its folder or sends."""

from __future__ import annotations

import asyncio
import json
import time
from dataclasses import replace
from pathlib import Path

import pytest

from clubs import Club, name, part, secret
from lobbies import CHARTER
from shoal.transport.peering import Admitted
from shoal.transport.peering.address import Address
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.invitation import Contact, Invitation
from shoal.transport.peering.keys import public_key
from shoal.transport.peering.organisers import Orders, SignedOrders


async def appoint(club: Club, *labels: str) -> None:
    club.folder("host").rights.appoint(map(part, labels))
    await club.settle()


def admits(club: Club, label: str, signer: str | None) -> bool:
    """Whether this member lets in a guest with the text of an invitation from `signer`."""
    key = public_key(secret(label))
    contact = Contact(peer=name(label), address=str(Address(key, ("192.0.2.1:4433",))))
    invitation = CHARTER.invite(expires=time.time() + 60, contacts=[contact])
    if signer is not None:
        invitation = replace(invitation, admits=invitation.admits.signed(secret(signer)))
    assert Invitation.find(str(invitation)) == invitation
    guest_key = public_key(secret("guest"))
    guest = AdmissionControl(name("guest"), guest_key, part="guest", invitation=invitation)
    return isinstance(club.door(label).admit(guest_key, guest.greeting(key)), Admitted)


@pytest.fixture
def club(tmp_path: Path) -> Club:
    return Club(tmp_path)


def test_a_friend_can_expel_anybody_but_the_host(club: Club) -> None:
    async def test() -> None:
        await club.add("host", "anna", "bob")
        club.folder("anna").expel({part("host"): "", part("absent"): "noise"})
        for label in ("host", "bob"):
            club.run.lobbies[name("anna")]._tell(name(label), "lobby/expelled", json.dumps({part("host"): ""}))
        await club.settle()
        for label in ("host", "anna", "bob"):
            assert club.door(label).expelled == {part("absent"): "noise"}
        assert not club.run.lobbies[name("host")].turned_away
        assert admits(club, "bob", None)
        await club.run.close()

    asyncio.run(test())


def test_in_a_reserved_run_nothing_that_a_friend_does_counts(club: Club) -> None:
    async def test() -> None:
        await club.add("host", "anna", "bob")
        await appoint(club)
        club.folder("anna").expel({part("bob"): ""})
        club.folder("anna").revoke(["aaaaaaaa"])
        await club.settle()
        assert not club.door("anna").expelled

        coup = SignedOrders.of(Orders(revision=9, hosts=[part("anna")], expelled={part("bob"): ""}), secret("anna"))
        forgery = coup.model_copy(update={"key": public_key(secret("host")).hex()})
        messages = [("orders", coup.model_dump_json()), ("orders", forgery.model_dump_json())]
        messages += [("expelled", json.dumps({part("bob"): ""})), ("revoked", "aaaaaaaa")]
        club.door("anna").expel({part("bob"): ""})
        anna_key = public_key(secret("anna"))
        for label in ("host", "bob"):
            club.door(label).admit(anna_key, club.door("anna").greeting(public_key(secret(label))))
            for kind, word in messages:
                club.run.lobbies[name("anna")]._tell(name(label), f"lobby/{kind}", word)
        await club.settle()
        for label in ("host", "bob"):
            assert not club.door(label).expelled and not club.door(label).revoked
            assert not club.run.lobbies[name(label)].turned_away
        for label in ("host", "anna", "bob"):
            assert [admits(club, label, signer) for signer in (None, "anna", "host")] == [False, False, True]
        await club.run.close()

    asyncio.run(test())


def test_an_organisers_orders_reach_a_newcomer_after_their_author_and_the_host_have_left(club: Club) -> None:
    async def test() -> None:
        await club.add("host", "anna", "bob", "troll")
        await appoint(club, "anna")
        await club.remove("host")
        club.folder("anna").expel({part("troll"): "rude"})
        await club.settle()
        assert club.run.lobbies[name("troll")].turned_away == "this machine was expelled from the run: rude"
        for label in ("troll", "anna", "bob"):
            await club.remove(label)

        await club.add("bob", "late")  # bob has only its folder
        assert club.door("late").expelled == {part("troll"): "rude"}
        assert [admits(club, "late", signer) for signer in ("bob", "anna", "host")] == [False, True, True]
        await club.run.close()

    asyncio.run(test())


def test_a_dismissed_organiser_loses_its_invitations_but_its_expulsions_stay(club: Club) -> None:
    async def test() -> None:
        await club.add("host", "anna")
        await appoint(club, "anna")
        appointment = club.folder("host").rights.orders()[0]
        club.folder("anna").expel({part("troll"): ""})
        await club.settle()
        await appoint(club)
        await club.add("late")
        club.run.lobbies[name("late")].obey(appointment)  # it is out of date
        assert club.door("late").expelled.keys() == {part("troll")}
        assert not admits(club, "late", "anna")

        club.folder("host").rights.appoint(None)
        await club.settle()
        assert admits(club, "late", None)
        await club.run.close()

    asyncio.run(test())
