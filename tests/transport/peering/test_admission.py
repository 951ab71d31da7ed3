from __future__ import annotations

import json
import random
from typing import Any

import pytest

import shoal
from shoal.hub.pieces import PIECE_BYTES, Artifact
from shoal.transport.peering import Admitted, Refused
from shoal.transport.peering._protocol import GREETING_BYTES
from shoal.transport.peering.admission import (
    MOST_CONTACTS,
    MOST_EXPELLED,
    MOST_MISMATCHES,
    MOST_REVOKED,
    VERSION_LETTERS,
    AdmissionControl,
)
from shoal.transport.peering.invitation import Contact, Invitation, RunCredentials
from shoal.transport.peering.keys import key_part, peer_name, public_key

CHARTER, CATALOGUE = RunCredentials(bytes(range(32))), Artifact.of(bytes(24 * PIECE_BYTES))
NOW = 1_700_000_000.0
DAY = 86_400.0


def door(label: str, **more: Any) -> tuple[bytes, AdmissionControl]:
    """A key, and the door of who holds it."""
    key = public_key(label.encode().ljust(32))
    return key, AdmissionControl(peer_name(label, key), key, now=lambda: NOW, **more)


def host(label: str = "host", **more: Any) -> tuple[bytes, AdmissionControl]:
    return door(label, **{"charter": CHARTER, "catalogue": CATALOGUE} | more)


def invitation(to: AdmissionControl, charter: RunCredentials = CHARTER, expires: float = NOW + DAY) -> Invitation:
    return charter.invite(expires=expires, contacts=[Contact(peer=to.me, address="somewhere")])


def meet(
    caller: tuple[bytes, AdmissionControl], called: tuple[bytes, AdmissionControl]
) -> tuple[Admitted | Refused, ...]:
    """What the one who is called decides of the caller, and then, if that is let in, the caller."""
    first = called[1].admit(caller[0], caller[1].greeting(called[0]))
    return (
        (first,) if isinstance(first, Refused) else (first, caller[1].admit(called[0], called[1].greeting(caller[0])))
    )


def test_an_invitation_makes_a_member() -> None:
    there = host()
    there[1].known = lambda: {"mars-aaaaaaaa": "there"}
    guest = door("guest", invitation=invitation(there[1]), part="guest")
    assert meet(guest, there) == (Admitted(guest[1].me), Admitted(there[1].me))
    assert (guest[1].charter, guest[1].catalogue, guest[1].heard_of) == (CHARTER, CATALOGUE, {"mars-aaaaaaaa": "there"})
    assert there[1].parts == {guest[1].me: "guest"}

    third = host("third")  # which it was not invited by
    assert meet(guest, third) == (Admitted(guest[1].me), Admitted(third[1].me))
    member = door("guest", charter=guest[1].charter)
    assert meet(third, member) == (Admitted(third[1].me), Admitted(member[1].me))
    assert meet(member, there) == (Admitted(guest[1].me), Admitted(there[1].me))
    assert there[1].parts == {guest[1].me: "member"}


def test_a_guest_whom_a_relay_has_let_in_asks_members_for_the_rest() -> None:
    relay, there = host("relay", part="relay", catalogue=None), host()
    guest = door("guest", invitation=invitation(relay[1]), part="guest")
    meet(guest, relay)
    assert (guest[1].charter, guest[1].catalogue) == (CHARTER, None)
    meet(guest, there)
    assert guest[1].catalogue == CATALOGUE
    assert CHARTER.secret.hex().encode() not in there[1].greeting(guest[0])


def test_a_stranger_learns_nothing() -> None:
    there = host()
    key, stranger = door("stranger")
    for said in (b"", b"hello?", b"\xff" * 100, b"[]", b"{}", stranger.greeting(there[0])):
        decided = there[1].admit(key, said)
        assert isinstance(decided, Refused) and decided.why and not decided.told


def test_only_who_was_just_let_in_hears_the_charter() -> None:
    there = host()
    guest = door("guest", invitation=invitation(there[1]), part="guest")
    assert CHARTER.secret.hex().encode() not in there[1].greeting(guest[0])
    meet(guest, there)
    assert CHARTER.secret.hex().encode() not in there[1].greeting(guest[0])


@pytest.mark.parametrize(
    ("charter", "expires", "why"),
    [
        (RunCredentials(bytes(32)), NOW + DAY, "is to another run"),
        (CHARTER, NOW - 7200, "expired 2:00:00 ago"),
    ],
)
def test_an_invitation_that_does_not_hold_is_refused_with_the_reason(
    charter: RunCredentials, expires: float, why: str
) -> None:
    there = host()
    guest = door("guest", invitation=invitation(there[1], charter, expires), part="guest")
    said = Refused(f"{guest[1].me} has an invitation that {why}", f"this invitation {why}; ask for another one")
    assert meet(guest, there) == (said,)


def test_a_pass_that_nobody_wrote_is_a_strangers() -> None:
    there = host()
    guest = door("guest", invitation=invitation(there[1]), part="guest")
    said = json.loads(guest[1].greeting(there[0]))
    said["admits"]["expires"] += 1
    assert there[1].admit(guest[0], json.dumps(said).encode()) == Refused(
        f"{guest[1].me} has an invitation that no member wrote"
    )


def test_a_revoked_invitation_is_refused_by_all_who_have_heard() -> None:
    one, two = host("one"), host("two")
    invited = invitation(two[1])
    assert one[1].revoke([invited.admits.name] * 2) == [invited.admits.name]
    assert one[1].revoke([invited.admits.name]) == []
    meet(two, one)
    guest = door("guest", invitation=invited, part="guest")
    assert meet(guest, two) == (
        Refused(
            f"{guest[1].me} has an invitation that was revoked", "this invitation was revoked; ask for another one"
        ),
    )


def test_who_was_expelled_is_refused_whatever_it_calls_itself() -> None:
    one, two, bad = host("one"), host("two"), host("bad")
    assert one[1].expel({key_part(bad[1].me): "why"}) == {key_part(bad[1].me): "why"}
    assert one[1].expel({key_part(bad[1].me): "again"}) == {}
    meet(two, one)
    text = "this machine was expelled from the run: why"
    assert meet(bad, two) == (Refused(f"{bad[1].me} was expelled", text),)


def test_a_name_belongs_to_a_key() -> None:
    there, member = host(), host("member")
    said = member[1].greeting(there[0])
    other = public_key(bytes([9]) * 32)
    assert there[1].admit(other, said) == Refused(f"calls itself {member[1].me!r}, which is not the name of its key")
    assert there[1].admit(member[0], said) == Admitted(member[1].me)


def test_a_ticket_is_worth_nothing_to_another_key_and_in_another_run() -> None:
    there, member = host(), host("member")
    key, thief = door("thief")
    said = json.loads(member[1].greeting(there[0])) | {"name": thief.me}
    refused = Refused(f"{thief.me} is a member of another run")
    assert there[1].admit(key, json.dumps(said).encode()) == refused
    other = door("thief", charter=RunCredentials(bytes(32)))
    assert meet(other, there) == (refused,)


def test_a_guest_goes_only_to_whom_the_invitation_names() -> None:
    there, other = host(), host("other")
    guest = door("guest", invitation=invitation(there[1]), part="guest")
    assert meet(guest, other)[1] == Refused(f"{other[1].me} is not named in the invitation")
    liar = host("host", charter=RunCredentials(bytes(32)))
    liar[1].charter = RunCredentials(bytes(32))
    answer = json.loads(liar[1].greeting(guest[0])) | {"charter": "00" * 32}
    assert guest[1].admit(there[0], json.dumps(answer).encode()) == Refused(
        f"{there[1].me} is not in the run of this invitation"
    )
    assert guest[1].charter is None


def test_another_version_is_told_apart() -> None:
    there, member = host(), host("member")
    said = json.loads(member[1].greeting(there[0]))
    assert there[1].admit(member[0], json.dumps(said | {"new": [1]}).encode()) == Admitted(member[1].me)
    assert there[1].admit(member[0], json.dumps(said | {"speaks": 2}).encode()) == Refused(
        "speaks version 2 of the greeting, not 1"
    )


def test_only_invited_guests_with_another_protocol_are_remembered_and_within_limits() -> None:
    def call(label: str, expires: float = NOW + DAY, **fields: object) -> None:
        key, guest = door(label, invitation=invitation(member, expires=expires), part="guest")
        member.admit(key, json.dumps(json.loads(guest.greeting(member_key)) | fields).encode())

    member_key, member = host()
    newer = shoal.PROTOCOL + 1
    call("same")
    call("late", expires=NOW - 1, protocol=newer)
    assert not member.mismatches
    for _ in range(2):
        call("newer", protocol=newer, version="\x1b[2J\n" + "9" * 1000)
    (mismatch,) = member.mismatches.values()
    assert mismatch.protocol == newer and mismatch.version.isprintable() and len(mismatch.version) == VERSION_LETTERS
    for number in range(2 * MOST_MISMATCHES):
        call(f"guest{number}", protocol=newer)
    assert len(member.mismatches) == MOST_MISMATCHES


def test_the_longest_greeting_fits() -> None:
    there = host()
    there[1].known = lambda: {f"{n:029}": "a" * 400 for n in range(99)}
    assert len(there[1].revoke(f"{n:08}" for n in range(2 * MOST_REVOKED))) == MOST_REVOKED
    assert len(there[1].expel({f"{n:08}": '"\x00é' * 99 for n in range(99)})) == MOST_EXPELLED
    guest = door("guest", invitation=invitation(there[1]), part="guest")
    there[1].admit(guest[0], guest[1].greeting(there[0]))
    said = there[1].greeting(guest[0])
    assert len(said) <= GREETING_BYTES
    assert isinstance(guest[1].admit(there[0], said), Admitted)
    assert len(guest[1].heard_of) == MOST_CONTACTS


def test_no_bytes_bring_a_door_out_of_step() -> None:
    """Changed greetings are refused, or mean the same."""
    there, member, draw = host(), host("member"), random.Random(0)
    said = member[1].greeting(there[0])
    for _ in range(500):
        changed = bytearray(said)
        for _ in range(draw.randint(1, 4)):
            changed[draw.randrange(len(changed))] = draw.randrange(256)
        assert isinstance(there[1].admit(member[0], bytes(changed)), Refused | Admitted)
