"""Elastic runs on one machine: real processes and connections, in a network that has only loopback."""

from __future__ import annotations

import io
import json
import os
import signal
import sys
import textwrap
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from forks import Program
from offline import CLONE_NEWNET, offline, unavailable
from pacing import Gate
from shoal.launcher.internal.elastic import _read_invitation
from shoal.launcher.invitation_texts import invitation_text
from shoal.transport.peering.invitation import RunCredentials

pytestmark = pytest.mark.system

Shoal = Callable[..., Any]
INSIDE = """
import ctypes, os, sys
libc = ctypes.CDLL(None, use_errno=True)
assert not libc.setns(os.open(sys.argv[1], os.O_RDONLY), {flag}), os.strerror(ctypes.get_errno())
sys.argv[1:] = sys.argv[2:]
from shoal.cli.main import main
main()
"""
SHORT_BURSTS = "from shoal.elastic import links; links.BURST_BYTES = links.BURST_BYTES[:-1]\n"
"""Members time their links with at most a megabyte, as on a slow link."""
NO_STANDBY = "from shoal.elastic.replicas import tuning; tuning.SPARE = float('inf'); tuning.PERIODS = ()\n"
"""With the default algorithm, measured times decide whether a member of a tiny job has the current model. With this
prelude it always has, as a worker or as a spare. All members of a run need it, or none."""
ALL_REDUCE = ("--set", "mixing.name=all-reduce")
"""For a host whose members must all compute, or must sum exact gradients, or do not all have that prelude."""
JOB = """
name = "tiny"
[model]
args = { width = 8, layers = 1, heads = 1 }
[data]
source = "files"
files = ["text.txt"]
sequence = 16
[batch]
size = 8
micro = 4
[optimizer]
lr = 0.02
[run]
steps = 1000000
threads = 1
log_every = 2
eval_batches = 1
"""


class Machine:
    """A machine: a home folder, and commands that run in it."""

    def __init__(self, home: Path, network: str) -> None:
        self.home, self._network = home, network
        home.mkdir()
        self.environment = os.environ | {
            f"XDG_{name}_HOME": str(home / name.lower()) for name in ("CONFIG", "CACHE", "STATE")
        }

    def start(self, *words: object, prelude: str = "") -> Program:
        """Start a command, after the Python statements in `prelude`.

        Joiners get one thread, like the host: all share these cores, and one whose threads wait for each other is
        measured as so slow that planners leave it out.
        """
        if words[:1] == ("join",) and "--threads" not in words:
            words = (*words, "--threads", 1)
        argv = [
            sys.executable,
            "-c",
            SHORT_BURSTS + NO_STANDBY + prelude + INSIDE.format(flag=CLONE_NEWNET),
            self._network,
            *map(str, words),
        ]
        return Program(argv, cwd=self.home, environment=self.environment)

    def run(self, *words: object, prelude: str = "") -> str:
        """What a command prints that does its work."""
        program = self.start(*words, prelude=prelude)
        out, err = program.communicate()
        assert program.returncode == 0, err
        return out


def until(program: Program, kind: str) -> dict[str, Any]:
    """The next report of this kind."""
    return until_each(program, kind)[kind]


def until_each(program: Program, *kinds: str) -> dict[str, dict[str, Any]]:
    """The next report of each of these kinds, which may come in any order."""
    reports = {}
    for line in program.stdout:
        report = json.loads(line)
        reports.setdefault(report["kind"], report)
        if reports.keys() >= {*kinds}:
            return reports
    pytest.fail(f"it ended without {set(kinds) - reports.keys()}: {program.communicate()[1]}")


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Callable[[str], Machine]]:
    with offline() as inside:
        if not inside:
            unavailable("needs a network namespace of its own")
        network = f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net"
        yield lambda name: Machine(tmp_path / name, network)


@pytest.fixture
def node_a(machines: Callable[[str], Machine]) -> Machine:
    """The host, which has the job and its data."""
    node_a = machines("node-a")
    (node_a.home / "text.txt").write_text(
        "the quick brown fox jumps over the lazy dog, and the dog does not mind. " * 60
    )
    (node_a.home / "job.toml").write_text(JOB)
    return node_a


@pytest.fixture
def gate(tmp_path: Path) -> Gate:
    """Holds the runs of all machines."""
    return Gate(tmp_path)


@pytest.fixture
def started() -> Iterator[list[Program]]:
    """Programs that must not outlive a test."""
    programs = list[Program]()
    yield programs
    for program in programs:
        program.kill()


def test_a_friend_joins_with_one_line_and_leaves(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    node_b = machines("node-b")
    started.append(hosting := node_a.start("host", "job.toml", "--name", "node-a", "--json"))
    invitation = until(hosting, "invitation")["invitation"]
    started.append(joining := node_b.start("join", "hi node-b, type:", f"'{invitation}'", "--name", "node-b", "--json"))
    start = until(joining, "start")
    assert [peer.rpartition("-")[0] for peer in start["peers"]] == ["node-a", "node-b"]
    until(joining, "step")

    worker = {"others": []}
    while not worker["others"]:  # it writes down now and then whom it sees
        (worker,) = json.loads(node_b.run("peers", "--json"))["workers"]
    assert [worker["me"], worker["others"][0]["peer"]] == [*reversed(start["peers"])]
    assert worker["others"][0]["round_trip_s"] < 1

    assert node_b.run("leave") == f"left {node_b.home.resolve()}/runs/tiny-open/1\n"
    left = until(joining, "summary")
    assert left["status"] == "stopped" and left["failures"] == []
    assert joining.communicate()[0] == "" and joining.returncode == 128 + signal.SIGTERM

    until(hosting, "step")  # it goes on
    hosting.send_signal(signal.SIGINT)
    assert until(hosting, "summary")["checkpoint"]
    hosting.communicate()
    assert hosting.returncode == 128 + signal.SIGINT


def test_everybody_knows_what_the_others_spend_their_time_on(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    """Also of one who has left."""
    node_b = machines("node-b")
    started.append(hosting := node_a.start("host", "job.toml", "--name", "node-a", "--json", *ALL_REDUCE))
    invitation = until(hosting, "invitation")["invitation"]
    started.append(joining := node_b.start("join", invitation, "--name", "node-b", "--json"))
    peers = until(joining, "start")["peers"]

    def workers(machine: Machine) -> dict[str, Any]:
        """As soon as the others have told of themselves, which they do every ten seconds."""
        (machine.home / "runs" / "tiny-open" / "1" / "network" / "spent").mkdir(exist_ok=True)
        while not list((machine.home / "runs" / "tiny-open" / "1" / "network" / "spent").iterdir()):
            time.sleep(0.1)
        return json.loads(machine.run("explain", "runs/tiny-open/1", "--json"))["workers"]

    for machine in (node_b, node_a):
        assert [*workers(machine)] == peers and all(each["computing_s"] > 0 for each in workers(machine).values())
    node_b.run("leave")
    joining.communicate()
    until(hosting, "step")
    assert [*workers(node_a)] == peers


def test_who_is_expelled_is_told_why_and_let_in_no_more(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    node_b, node_c = machines("node-b"), machines("node-c")
    started.append(hosting := node_a.start("host", "job.toml", "--name", "node-a", "--json"))
    invitation = until(hosting, "invitation")["invitation"]
    started.append(joining := node_b.start("join", invitation, "--name", "node-b", "--json"))
    until(joining, "step")
    wider = until(hosting, "invitation")  # it leads to node-b, too
    assert len(wider["invitation"]) > len(invitation)
    out = node_a.run("expel", "node-b", "--because", "your numbers are wrong")
    assert out.startswith("expelled: node-b-") and f"; its invitation, {wider['name']}, is revoked\n" in out
    assert not any(command.startswith("shoal join") for command in until(joining, "summary")["next"])
    assert "this machine was expelled from the run: your numbers are wrong" in joining.communicate()[1]
    assert joining.returncode == 2
    until(hosting, "step")
    for who, line, why in (
        (node_b, "runs/tiny-open/1", "this machine was expelled from the run: your numbers are wrong"),
        (node_c, invitation, "this invitation was revoked; ask for another one"),
    ):
        refused = who.start("join", line)
        assert why in refused.communicate()[1] and refused.returncode == 2


def test_no_machine_is_special(node_a: Machine, machines: Callable[[str], Machine], started: list[Program]) -> None:
    """The first one is killed, another goes on; and who has left comes back."""
    node_b = machines("node-b")
    started.append(hosting := node_a.start("host", "job.toml", "--name", "node-a", "--json"))
    invitation = until(hosting, "invitation")["invitation"]
    started.append(joining := node_b.start("join", invitation, "--name", "node-b", "--json"))
    peers = until(joining, "start")["peers"]
    node_b.run("leave")
    left = until(joining, "summary")
    assert left["next"][0] == "shoal join runs/tiny-open/1 --threads 1"

    started.append(joining := node_b.start("join", "runs/tiny-open/1", "--name", "node-b", "--json"))
    assert until(joining, "start")["peers"] == peers
    hosting.kill()  # its worker ends with it
    while until(joining, "members")["peers"] != peers[1:]:
        pass
    until(joining, "step")
    assert json.loads(node_b.run("invite", "--json"))["invitation"].startswith("shoal1")
    joining.send_signal(signal.SIGINT)
    ended = until(joining, "summary")
    assert ended["status"] == "stopped" and ended["checkpoint"]
    assert ended["next"] == ["shoal join runs/tiny-open/1 --threads 1"]


def members(program: Program, count: int) -> dict[str, Any]:
    """The next report of a run with so many members."""
    for line in program.stdout:
        said = json.loads(line)
        if said["kind"] in ("start", "members") and len(said["peers"]) == count:
            return said
    pytest.fail(f"it never had {count} members: {program.communicate()[1]}")


def test_the_first_host_returns_like_any_member(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    node_b = machines("node-b")
    started.append(hosting := node_a.start("host", "job.toml", "--name", "node-a", "--json"))
    started.append(
        joining := node_b.start("join", until(hosting, "invitation")["invitation"], "--name", "node-b", "--json")
    )
    peers = until(joining, "start")["peers"]
    until(joining, "step")
    node_a.run("leave")
    assert until(hosting, "summary")["next"][0] == "shoal join runs/tiny-open/1"
    left_at = members(joining, 1)["step"]

    started.append(back := node_a.start("join", "runs/tiny-open/1", "--json"))
    start = until(back, "start")
    assert start["peers"] == members(joining, 2)["peers"] == peers and start["first_step"] > left_at
    until(back, "step")
    until(joining, "step")


@pytest.mark.parametrize("at_once", [False, True])
def test_after_all_have_crashed_they_return_in_any_order(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], at_once: bool
) -> None:
    """The friend first, which then goes on alone; or both at once, so that each begins alone and they merge."""
    node_b, often = machines("node-b"), ("--set", "run.checkpoint_every=4")
    started.append(hosting := node_a.start("host", "job.toml", *often, "--name", "node-a", "--json"))
    started.append(
        joining := node_b.start("join", until(hosting, "invitation")["invitation"], "--name", "node-b", "--json")
    )
    peers = until(joining, "start")["peers"]
    saved = until(joining, "checkpoint")["step"]
    for program in (hosting, joining):
        program.kill()

    started.append(friend := node_b.start("join", "runs/tiny-open/1", "--json"))
    if not at_once:
        start = until(friend, "start")
        assert start["peers"] == peers[1:] and start["first_step"] >= saved
    started.append(host := node_a.start("host", "job.toml", *often, "--resume", "--json"))
    for program in (host, friend):
        assert members(program, 2)["peers"] == peers
        assert until(program, "step")["step"] > saved
    for machine in (node_a, node_b):
        assert [path.name for path in (machine.home / "runs" / "tiny-open").iterdir()] == ["1"]
        assert len(json.loads(machine.run("peers", "--json"))["workers"]) == 1


@pytest.mark.quick
def test_a_pasted_message_is_read_past_its_empty_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    made = RunCredentials.new().invite(expires=0, contacts=[])
    wrapped = "\n\n".join(textwrap.wrap(str(made), 30))
    for message in (invitation_text(made, 3600), f"hello,\n\n\n\n{wrapped}\n\nsee you"):
        monkeypatch.setattr(sys, "stdin", io.StringIO(message))
        assert _read_invitation(print) == made


@pytest.mark.quick
def test_an_invitation_may_be_longer_than_a_name_of_a_file(shoal: Callable[..., Any]) -> None:
    ran = shoal("join", "shoal1" + "a7" * 300)
    assert ran.status == 2 and "Traceback" not in ran.err
    assert "the invitation is" in ran.err


def test_a_relay_introduces_who_comes(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    hub, node_b = machines("hub"), machines("node-b")
    started.append(relaying := hub.start("relay", "--name", "hub", "--json"))
    word = json.loads(relaying.stdout.readline())["invitation"]
    started.append(hosting := node_a.start("host", "job.toml", "--name", "node-a", "--relay", word, "--json"))
    invitation = until(hosting, "invitation")["invitation"]
    started.append(joining := node_b.start("join", invitation, "--name", "node-b", "--json"))
    assert len(until(joining, "start")["peers"]) == 2  # a relay does not train
    until(joining, "step")
    seen = {}
    while seen != {"node-a": "member", "node-b": "member"}:  # it writes down now and then whom it sees
        (view,) = json.loads(hub.run("peers", "--json"))["workers"]
        seen = {other["peer"].rpartition("-")[0]: other["part"] for other in view["others"]}
    assert view["doing"] == {"doing": "forwarding"}
    hub.run("leave")
    until(joining, "step")
    until(hosting, "step")
