"""``shoal expel`` and ``shoal peers`` know the members that have left, and the throughput of every pipeline stage."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from cli.test_joining import Machine, machines, node_a, started, until
from forks import Program
from shoal.cli.members import peer_lines
from shoal.roster.active_runs import noted
from shoal.roster.credentials import MemberView, NetworkFolder, View
from shoal.transport.peering.address import Address
from shoal.transport.peering.invitation import Contact, RunCredentials
from shoal.utils.system import locked

__all__ = ["machines", "node_a", "started"]

Shoal = Callable[..., Any]


@pytest.fixture
def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[NetworkFolder]:
    """The folder of a run that counts as active here."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("shoal.roster.credentials.APPLY_S", 0.0)  # there is no worker to wait for
    run = tmp_path / "run"
    run.mkdir()
    with locked(run), noted(run):
        yield NetworkFolder(run).make(RunCredentials.new())


def show(network: NetworkFolder, *others: MemberView) -> None:
    address = str(Address(bytes(32), ("192.0.2.1:4433",)))
    network.show(View(me="host-hhhhhhhh", address=address, at=time.time(), doing={}, others=others))


def test_a_former_machine_is_expelled_with_all_its_workers(network: NetworkFolder, shoal: Shoal) -> None:
    workers = ["friend-aaaaaaaa", "friend-bbbbbbbb"]
    friend = [
        MemberView(peer=name, part="member", doing={"machine": workers}, came_with="invitati") for name in workers
    ]
    show(network, *friend)
    show(network, MemberView(peer=workers[0], part="member"), MemberView(peer="guest-gggggggg", part="guest"))
    show(network)
    assert shoal("peers").out.splitlines()[-1].split() == [workers[0], "(2", "devices)", "left"]
    assert shoal("expel", "friend").status == 0
    assert (network.expelled().keys(), network.revoked()) == ({"aaaaaaaa", "bbbbbbbb"}, ["invitati"])
    assert shoal("peers").out.endswith("expelled\n")


def test_a_present_member_takes_precedence_over_a_former_namesake(network: NetworkFolder, shoal: Shoal) -> None:
    show(network, MemberView(peer="friend-aaaaaaaa", part="member"))
    show(network, MemberView(peer="friend-bbbbbbbb", part="member"))
    shoal("expel", "friend")
    assert network.expelled().keys() == {"bbbbbbbb"}


def test_a_member_known_only_as_a_contact_can_be_named(network: NetworkFolder, shoal: Shoal) -> None:
    """As in the folder of an older run, or if it left before this machine joined."""
    network.know([Contact(peer="friend-aaaaaaaa", address="somewhere")])
    show(network)
    assert shoal("expel", "stranger").status == 2
    shoal("expel", "friend")
    assert network.expelled().keys() == {"aaaaaaaa"}


def test_every_stage_shows_the_throughput_of_its_pipeline() -> None:
    def stage(layers: str, speed: float) -> dict[str, Any]:
        return {"doing": "training", "step": 3, "steps": 9, "tokens_per_s": speed, "holds": layers}

    others = (
        MemberView(peer="last-1", part="member", doing=stage("b", 120.0)),
        MemberView(peer="spare-1", part="member", doing={"doing": "spare"}),
    )
    lines = peer_lines([View(me="first-1", address="", at=0, doing=stage("a", 0.0), others=others)])
    assert ["120 tokens/s" in line for line in lines[1:]] == [True, True, False]


@pytest.mark.system
def test_a_member_that_was_expelled_while_away_cannot_return(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    friend = machines("friend")
    started.append(host := node_a.start("host", "job.toml", "--name", "node-a", "--json"))
    invitation = until(host, "invitation")
    started.append(joined := friend.start("join", invitation["invitation"], "--name", "friend", "--json"))
    until(joined, "step")
    friend.run("leave")
    joined.communicate()
    while not json.loads(node_a.run("peers", "--json"))["left"]:
        until(host, "step")

    assert json.loads(node_a.run("expel", "friend", "--json"))["revoked"] == [invitation["name"]]
    started.append(returning := friend.start("join", "runs/tiny-open/1"))
    assert "this machine was expelled from the run" in returning.communicate()[1]
    assert returning.returncode == 2
