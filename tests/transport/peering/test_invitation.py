from __future__ import annotations

import random
import re
import textwrap

import pytest

from shoal.errors import UserError
from shoal.transport.peering.address import Address
from shoal.transport.peering.invitation import MARKER, MOST_CONTACTS, Contact, Invitation, RunCredentials
from shoal.transport.peering.keys import peer_name, public_key

CHARTER = RunCredentials(bytes(range(32)))
KEYS = [public_key(bytes([n]) * 32) for n in range(3)]
PLACES = ("192.0.2.7:41234", "[2001:db8::1]:9", "10.0.0.1:1", "10.0.0.2:65535")
CONTACTS = (
    Contact(peer=peer_name("oslo", KEYS[0]), address=str(Address(KEYS[0], PLACES))),
    Contact(peer=peer_name("a-b", KEYS[1]), address=str(Address(KEYS[1], PLACES[:1], "https://relay.example:7842"))),
    Contact(peer=peer_name("", KEYS[2]), address=str(Address(KEYS[2]))),
)
INVITATION = CHARTER.invite(expires=1_800_000_000, contacts=CONTACTS)
WORD = str(INVITATION)


def test_it_is_one_word_of_letters_that_no_chat_changes() -> None:
    assert re.fullmatch(r"shoal1[a-z2-7]+", WORD)
    assert Invitation.find(WORD) == INVITATION
    assert INVITATION.admits.expires == 1_800_000_000
    assert INVITATION.contacts == CONTACTS


@pytest.mark.parametrize(
    "around",
    [
        "{}\n",
        "'{}'",
        "“{}”",
        "`{}`",
        "hi, type: shoal join {} and tell me when it runs, shoal is fun",
        "Shoal1 is out! {}",
        "<{}>.",
        "https://example.org/{}?x=1",
    ],
)
def test_it_is_found_among_other_words(around: str) -> None:
    assert Invitation.find(around.format(WORD)) == INVITATION


@pytest.mark.parametrize("width", [1, 7, 40, 72])
@pytest.mark.parametrize("line", ["{}\n", "> {}\r\n", "    {} \\\n", "{}-\n", "\N{ZERO WIDTH SPACE}{}\N{SOFT HYPHEN}"])
def test_it_survives_being_broken_into_lines(width: int, line: str) -> None:
    assert Invitation.find("".join(line.format(part) for part in textwrap.wrap(WORD, width))) == INVITATION


def test_it_survives_capitals() -> None:
    assert Invitation.find(WORD.capitalize()) == Invitation.find(WORD.upper()) == INVITATION


def test_of_two_a_whole_one_counts() -> None:
    other = str(CHARTER.invite(expires=1, contacts=()))
    assert Invitation.find(f"{other} {WORD}") == Invitation.find(other)
    assert Invitation.find(f"{other[:60]} {WORD}") == INVITATION


@pytest.mark.parametrize("text", ["", "shoal", "shoal join", "shoal2abcdefgh", "x" * 10_000, "runs/job/1"])
def test_what_is_no_invitation_is_told_apart(text: str) -> None:
    with pytest.raises(UserError, match=r"there is no invitation in this, got .*; an invitation is one long word"):
        Invitation.find(text)


@pytest.mark.parametrize("cut", [len(MARKER), len(MARKER) + 3, 40, -1])
def test_one_that_is_cut_short_says_so(cut: int) -> None:
    with pytest.raises(UserError, match=r"INVITATION: the invitation is cut short.*; ask for the whole line again"):
        Invitation.find(WORD[:cut])


def test_any_changed_letter_is_noticed() -> None:
    draw = random.Random(0)
    for place in range(len(MARKER), len(WORD)):
        other = draw.choice([letter for letter in "abcdefghijklmnopqrstuvwxyz234567" if letter != WORD[place]])
        changed = WORD[:place] + other + WORD[place + 1 :]
        if place == len(WORD) - 1:  # base32's last letter has bits that mean nothing
            continue
        with pytest.raises(UserError, match=r"the invitation is (damaged|cut short)"):
            Invitation.find(changed)


def test_it_says_which_run_and_nothing_of_it() -> None:
    assert INVITATION.admits.run == CHARTER.run != RunCredentials.new().run
    assert CHARTER.secret not in INVITATION.admits.proof + INVITATION.admits.run


def test_only_a_member_can_have_written_a_pass() -> None:
    from dataclasses import replace

    admits = INVITATION.admits
    assert CHARTER.wrote(admits)
    assert not RunCredentials.new().wrote(admits)
    assert not CHARTER.wrote(replace(admits, expires=admits.expires + 1))
    assert not CHARTER.wrote(replace(admits, serial=bytes(5)))
    assert not CHARTER.wrote(replace(admits, run=bytes(8)))


def test_a_ticket_is_for_one_key() -> None:
    key, other = bytes(32), bytes([1]) * 32
    assert CHARTER.ticket(key) == RunCredentials(CHARTER.secret).ticket(key) != CHARTER.ticket(other)
    assert RunCredentials.new().ticket(key) != CHARTER.ticket(key)


def test_it_names_a_few_members() -> None:
    many = [Contact(peer=f"p-{n}", address="") for n in range(9)]
    assert CHARTER.invite(expires=0, contacts=many).contacts == tuple(many[:MOST_CONTACTS])
    assert len({CHARTER.invite(expires=0, contacts=()).admits.name for _ in range(9)}) == 9
