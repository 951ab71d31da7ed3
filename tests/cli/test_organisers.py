"""``shoal organisers``, and what ``invite`` and ``expel`` do with its rules, in real processes."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable

import pytest

from cli.test_joining import Machine, machines, node_a, started, until
from forks import Program
from shoal.transport.peering.invitation import Invitation

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]


def refusal(machine: Machine, *words: object) -> str:
    program = machine.start(*words)
    _, error = program.communicate()
    assert program.returncode == 2, error
    return error


def test_a_host_keeps_control_of_its_run(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    anna = machines("anna")
    bob = machines("bob")
    started.append(host := node_a.start("host", "job.toml", "--name", "host", "--json"))
    first = until(host, "invitation")
    started.append(friend := anna.start("join", first["invitation"], "--name", "anna", "--keep-for", "1h", "--json"))
    peers = until(friend, "start")["peers"]
    assert anna.run("organisers") == "who may invite and expel: every member\n"
    assert "nobody can expel the host" in refusal(anna, "expel", "host")
    assert "only its host can change" in refusal(anna, "organisers", "--reserve")

    reserved = json.loads(node_a.run("organisers", "--reserve", "--json"))
    assert reserved["organisers"] == peers[1:] and reserved["replacement"]["name"] != first["name"]
    assert "only the host and those that it names may invite" in refusal(anna, "invite")
    assert "may revoke" in refusal(anna, "invite", "--revoke", first["name"])
    assert "is not from the host or one of its organisers" in refusal(bob, "join", first["invitation"])
    assert json.loads(node_a.run("organisers", "--add", "anna", "--json")) == {"organisers": peers}
    invitation = json.loads(anna.run("invite", "--json"))["invitation"]
    started.append(guest := bob.start("join", invitation, "--json"))
    assert len(until(guest, "start")["peers"]) == 3


def test_expelling_one_friend_does_not_lock_the_others_out(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    started.append(host := node_a.start("host", "job.toml", "--name", "host", "--invite-for", "1h", "--json"))
    first = until(host, "invitation")
    joining = ("--keep-for", "1h", "--json")  # a friend that would keep the result for the host
    started.append(troll := machines("troll").start("join", first["invitation"], "--name", "troll", *joining))
    until(troll, "step")
    replacement = json.loads(node_a.run("expel", "troll", "--json"))["replacement"]
    assert replacement["expires"] == pytest.approx(first["expires"], abs=2)
    started.append(anna := machines("anna").start("join", replacement["invitation"], "--name", "anna", *joining))
    until(anna, "step")

    host.send_signal(signal.SIGINT)
    reports = [json.loads(line) for line in host.communicate()[0].splitlines()]
    assert {report["name"] for report in reports if report["kind"] == "invitation"} - {first["name"]}
    assert not any("may have finished" in report.get("text", "") for report in reports)


def test_a_pretraining_run_is_reserved_from_the_start(node_a: Machine, started: list[Program]) -> None:
    size = ("--size=200k", "--steps=1000000", "--set=data.sequence=16", "--set=batch.size=2", "--threads=1")
    started.append(host := node_a.start("pretrain", "text.txt", *size, "--host", "--name", "host", "--json"))
    assert Invitation.find(until(host, "invitation")["invitation"]).admits.signature
    assert node_a.run("organisers").startswith("who may invite and expel: host-")
