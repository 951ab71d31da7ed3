"""The invitation that `shoal host` prints follows what the machine learns of its own address."""

from __future__ import annotations

import time
from inspect import signature
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from shoal.cli import joining
from shoal.cli.finetuning import finetune
from shoal.launcher.internal.notifier import MembershipNotifier
from shoal.launcher.invitation_texts import invitation_text, more_members_text
from shoal.launcher.spec import LaunchSpec
from shoal.roster.credentials import MemberView, NetworkFolder, View
from shoal.transport.peering.address import Address
from shoal.transport.peering.invitation import Invitation, RunCredentials
from shoal.transport.peering.keys import peer_name

KEY = bytes(32)


def test_the_invitation_is_printed_again_when_the_router_has_opened_a_port(tmp_path: Path) -> None:
    network, printed = NetworkFolder(tmp_path).make(RunCredentials.new()), list[str]()
    recorder = cast(Any, SimpleNamespace(note=lambda text, data: printed.append(text)))
    notifier = MembershipNotifier(network, recorder, 3600, joined=False)

    def known_at(*places: str) -> None:
        network.show(View(me=peer_name("host", KEY), address=str(Address(KEY, places)), at=time.time(), doing={}))
        notifier._renew_invitation(notifier._invitation) if notifier._invitation else notifier._invite()

    known_at("192.168.1.5:4433")
    known_at("192.168.1.5:4433", "10.0.0.2:4433")
    assert len(printed) == 1
    known_at("100.0.0.7:50000", "192.168.1.5:4433")
    known_at("100.0.0.7:50001", "192.168.1.5:4433")
    first, second = map(Invitation.find, printed)
    assert "reachable at 100.0.0.7" in printed[1] and second.admits == first.admits
    assert Address.read(second.contacts[0].address).places == ("100.0.0.7:50000", "192.168.1.5:4433")


def test_an_invitation_lists_a_machine_with_two_devices_once(tmp_path: Path) -> None:
    network = NetworkFolder(tmp_path).make(RunCredentials.new())
    address = str(Address(KEY, ("192.168.1.5:4433",)))
    workers = [peer_name(label, KEY) for label in ("friend", "friend-2")]
    others = tuple(
        MemberView(peer=peer, part="member", address=address, doing={"machine": workers}) for peer in workers
    )
    network.show(View(me=peer_name("host", KEY), address=address, at=time.time(), doing={}, others=others))
    assert "lists 1 other member," in more_members_text(network.invite(time.time() + 60))


@pytest.mark.parametrize(
    ("seconds", "text"), [(60, "1 minute"), (90, "1.5 minutes"), (3600, "1 hour"), (60 * 86400, "1440 hours")]
)
def test_an_invitation_says_how_long_it_is_valid(seconds: float, text: str) -> None:
    assert f" for {text};" in invitation_text(RunCredentials.new().invite(expires=0, contacts=[]), seconds)


def test_finetune_has_the_options_of_host() -> None:
    about_the_job_file = {"job", "recipe"}
    assert signature(joining.host).parameters.keys() - signature(finetune).parameters.keys() <= about_the_job_file


def test_a_member_that_declines_prefetching_is_told_to_return_without_it(monkeypatch: pytest.MonkeyPatch) -> None:
    specs: list[LaunchSpec] = []
    monkeypatch.setattr(joining, "launch_and_exit", lambda spec, as_json: specs.append(spec))
    joining.join(["invitation"], no_prefetch=True)
    assert specs[0].member_words(serves=False) == ["--no-prefetch"]
