"""No public relay is used without the host's consent, and the host learns whether it can be reached."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import pytest

from shoal.cli.members import peer_lines
from shoal.club import local_network
from shoal.club.reachability import access_of
from shoal.errors import UserError
from shoal.launcher import questions, relay_consent
from shoal.launcher.events import Advice, Prompt
from shoal.launcher.internal.connecting import RELAYED_S, RelayWatch, reach_of
from shoal.launcher.invitation_texts import access_text
from shoal.launcher.spec import Elastic
from shoal.roster.credentials import MemberView, NetworkFolder, View
from shoal.transport.peering.address import Address
from shoal.transport.peering.invitation import Invitation, RunCredentials
from shoal.transport.peering.keys import peer_name

KEY = bytes(32)


@pytest.fixture(autouse=True)
def _at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(local_network, "interfaces", lambda: {"lo": ["127.0.0.1"], "wlan0": ["192.168.1.5"]})


@pytest.mark.parametrize(
    ("typed", "relays", "prompts"), [(b"Y\r\n", ("public",), 1), (b"no\n", (), 1), (b"\n", (), 2), (b"", (), 2)]
)
def test_only_a_clear_answer_is_remembered(monkeypatch, typed, relays, prompts) -> None:
    monkeypatch.setattr(questions, "is_interactive", lambda: True)
    monkeypatch.setattr(relay_consent, "ANSWER_S", 0.01)
    reading, writing = os.pipe()
    events = []
    with open(reading) as terminal, open(writing, "wb", buffering=0) as keyboard:
        monkeypatch.setattr(sys, "stdin", terminal)
        keyboard.write(typed)
        for _ in range(2):
            assert relay_consent.with_consent(Elastic(), events.append).relays == relays
    assert sum(isinstance(event, Prompt) for event in events) == prompts


def test_without_a_terminal_the_option_is_printed() -> None:
    events = []
    assert relay_consent.with_consent(Elastic(), events.append) == Elastic()
    (advice,) = events
    assert isinstance(advice, Advice) and "--relay public" in advice.text


def test_a_host_whose_loan_has_a_relay_is_neither_asked_nor_advised(monkeypatch) -> None:
    monkeypatch.setattr(questions, "is_interactive", lambda: True)
    assert relay_consent.with_consent(Elastic(), pytest.fail, asks=False) == Elastic()


def test_a_reachable_host_uses_no_relay_despite_its_consent(tmp_path, monkeypatch) -> None:
    (tmp_path / "shoal").mkdir()
    (tmp_path / "shoal" / "public-relay").write_text("yes\n")
    assert relay_consent.with_consent(Elastic(), pytest.fail).relays == ("public",)
    assert not relay_consent.with_consent(Elastic(port=4433, address="home.test"), pytest.fail).relays
    monkeypatch.setattr(local_network, "interfaces", lambda: {"eth0": ["100.0.0.7"]})
    assert not relay_consent.with_consent(Elastic(), pytest.fail).relays


def test_a_misspelt_relay_is_refused_with_the_choices() -> None:
    with pytest.raises(UserError, match=r"--relay: .*'publik'; write `public`"):
        reach_of(Elastic(relays=("publik",)))


@pytest.mark.parametrize(
    ("place", "is_observed", "text"),
    [
        ("192.168.1.5:4433", False, "cannot reach"),
        ("100.64.0.7:4433", False, "cannot reach"),  # a provider's NAT
        ("100.0.0.7:4433", True, "cannot reach"),
        ("100.0.0.7:4433", False, "can reach this machine at 100.0.0.7:4433"),
        ("home.test:4433", False, "can reach this machine at home.test:4433"),
        ("[2a00::7]:4433", False, "only over IPv6"),
    ],
)
def test_an_invitation_states_its_reach(tmp_path, place, is_observed, text) -> None:
    network = NetworkFolder(tmp_path).make(RunCredentials.new())
    address = str(Address(KEY, (place,)))
    observed = [place] if is_observed else []
    network.show(View(me=peer_name("host", KEY), address=address, at=time.time(), doing={}, observed=observed))
    pasted = Invitation.find(str(network.invite(time.time())))
    assert text in access_text(access_of(pasted, network))


def test_peers_shows_a_relay_and_packet_loss() -> None:
    friend = MemberView(peer="b-1", part="member", round_trip_s=0.04, relay="https://r", public_relay=True, loss=0.012)
    lines = peer_lines([View(me="a-1", address="", at=0, doing={}, others=(friend,))])
    assert "40 ms through a public relay, 1.2% packet loss" in lines[-1]


def test_traffic_that_stays_forwarded_is_announced_once() -> None:
    def texts(at: float, through: str | None) -> list[str]:
        friend = MemberView(peer="b-1", part="member", through=through)
        return [note.text for note in watch.notes(View(me="a-1", address="", at=at, doing={}, others=(friend,)))]

    watch = RelayWatch()
    assert texts(0.0, "hub-1") == texts(1.0, None) == texts(100.0, "hub-1") == []
    assert texts(100.0 + RELAYED_S, "hub-1") == ["no direct path to b-1: traffic is forwarded by hub-1"]
    assert texts(200.0, "hub-1") == []
