"""Machines with several devices, through the commands: fast links, and one member of an elastic run."""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cli.test_joining import JOB, Machine, gate, machines, node_a, started, until
from cli.test_pooling import BY_MODULES, alone, plan_of
from forks import Program
from pacing import Gate
from shoal.cli.members import peer_lines
from shoal.core.world import Members
from shoal.processes.logs import read_events
from shoal.roster.credentials import MemberView, View
from shoal.roster.machines import machines_of
from shoal.worlds.membership.peer_view import PeerView

pytestmark = pytest.mark.system

__all__ = ["gate", "machines", "node_a", "started"]

TWO_HEADS = JOB.replace("width = 8, layers = 1, heads = 1", "width = 16, layers = 1, heads = 2")
EXACT = TWO_HEADS + 'precision = "float64"\ncheckpoint_every = 2\nsample = 0\npeer_deadline = "15 s"\n'
GLOO = ("--set", "run.fast_links=always")
TWO_WAY = ("--set", 'plan={name="megatron", tensor=2, pipeline=1}')


def workers_of(program: Program) -> list[int]:
    children = Path(f"/proc/{program.pid}/task/{program.pid}/children").read_text()
    return [int(pid) for pid in children.split()][-2:]


def engine_bytes(run: Path) -> list[int]:
    """What each local worker has sent through its engine."""
    events = [event for log in sorted(run.glob("events/*")) for event in read_events(log)]
    return [event.fields["sent_bytes"] for event in events if event.kind == "fast-links"]


def rows_when(machine: Machine, ready: Callable[[list[str]], bool]) -> list[str]:
    """The members' rows of `shoal peers`, once the workers have written what the test expects."""
    deadline = time.monotonic() + 60
    while not ready(rows := [row for row in machine.run("peers").splitlines()[1:] if not row.startswith("step ")]):
        assert time.monotonic() < deadline, rows
        time.sleep(0.5)
    return rows


def members(program: Program, count: int) -> dict[str, Any]:
    while len((report := until(program, "members"))["peers"]) != count:
        assert len(report["peers"]) % 2 == 0, "a machine was admitted in parts"
    return report


@pytest.mark.quick
def test_a_worker_cannot_claim_to_be_on_another_machine() -> None:
    said = {"a-1": {"machine": ["a-1", "a-2"]}, "a-2": {"machine": ["a-1", "a-2"]}, "b-1": {}}
    said |= {"c-1": {"machine": ["a-1", "a-2"]}, "d-1": {"machine": ["b-1", "d-1"]}, "e-1": {"machine": "b-1"}}
    assert machines_of(said) == [("a-1", "a-2"), ("b-1",), ("c-1",), ("d-1",), ("e-1",)]


@pytest.mark.quick
def test_peers_adds_up_a_machines_workers() -> None:
    def doing(machine: str, speed: float) -> dict[str, Any]:
        workers = [f"{machine}-1", f"{machine}-2"]
        return {"doing": "training", "step": 3, "steps": 9, "tokens_per_s": speed, "machine": workers}

    theirs = tuple(
        MemberView(peer=f"a-{n}", part="member", doing=doing("a", 100), sent_bytes_per_s=1000) for n in (1, 2)
    )
    views = [View(me=f"b-{n}", address="", at=0, doing=doing("b", 20), others=theirs) for n in (1, 2)]
    assert [" ".join(row.split()) for row in peer_lines(views)[1:]] == [
        "b-1 (2 devices) training step 3/9 40 tokens/s here",
        "a-1 (2 devices) training step 3/9 200 tokens/s 4 kB/s 0 B/s",
    ]


@pytest.mark.quick
def test_a_machine_is_admitted_once_all_its_workers_ask() -> None:
    view = PeerView("a", Members(0, ("a",)), {"a", "b-1", "b-2", "c"})
    view.knocks("b-1", True, ["b-2"])
    view.knocks("c", True)
    assert view.admissible() == {"c"}
    view.knocks("b-2", True, ["b-1"])
    assert view.admissible() == {"b-1", "b-2", "c"}


def test_train_prints_its_path_and_keeps_it_on_resuming(node_a: Machine) -> None:
    (node_a.home / "job.toml").write_text(EXACT.replace("1000000", "4") + BY_MODULES)
    train = ("train", "job.toml", "--workers", 2, "--set", "plan.name=even")
    assert "\nlinks: Gloo between worker-0, worker-1\n" in node_a.run(*train, *GLOO)
    lines = [json.loads(line) for line in node_a.run(*train, "--resume", "--steps", 6, "--json").splitlines()]
    assert (lines[0]["first_step"], lines[0]["links"]) == (4, "Gloo between worker-0, worker-1")
    sent = engine_bytes(node_a.home / "runs/tiny/1")
    assert len(sent) == 4 and min(sent) >= 2 * 8 * 16 * 16 * 8  # steps, samples, tokens, width, bytes


def test_tensor_parallel_hosts_join_and_fail_as_units(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], gate: Gate
) -> None:
    (node_a.home / "job.toml").write_text(EXACT.replace("1000000", "8"))
    gate.hold(0)
    options = ("--workers", 2, "--json")
    started.append(host := node_a.start("host", "job.toml", "--name", "a", *GLOO, *TWO_WAY, *options))
    invitation = until(host, "invitation")["invitation"]
    node_b = machines("b")
    started.append(friend := node_b.start("join", invitation, "--name", "b", *options))
    plan = until(friend, "plan")
    assert len(plan["layers"]) + len(plan["spares"]) == 4
    rows = rows_when(node_b, lambda rows: len(rows) == 2)
    assert [row[0] for row in rows] == ["b", "a"] and all("(2 devices" in row for row in rows)

    gate.hold(plan["step"] + 3)
    until(friend, "step")
    os.kill(workers_of(host)[1], signal.SIGKILL)
    gate.open()
    assert until(host, "summary")["status"] == "failed"
    assert sorted(peer[0] for peer in plan_of(friend, 2)["layers"]) == ["b", "b"]
    assert until(friend, "summary")["held_out_loss"] == pytest.approx(alone(node_a), abs=1e-8)
    assert friend.communicate() and friend.returncode == 0
    sent = engine_bytes(node_b.home / "runs/tiny-open/1")
    assert len(sent) == 2 and min(sent) > 8 * 16 * 16 * 8


def test_data_parallel_hosts_leave_as_units_and_resume(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    options = ("--workers", 2, "--json")
    hosting = ("host", "job.toml", "--name", "a", "--set", 'run.peer_deadline="15 s"', *options)
    started.append(host := node_a.start(*hosting))
    first: dict[str, Any] = {}
    while not {"start", "invitation"} <= first.keys():
        text = host.stdout.readline()
        assert text, host.communicate()[1]
        first |= {(line := json.loads(text))["kind"]: line}
    assert len(first["start"]["peers"]) == 2 and first["start"]["links"] == "TCP within this machine; iroh to others"
    started.append(friend := machines("b").start("join", first["invitation"]["invitation"], "--name", "b", *options))
    assert len(until(friend, "start")["peers"]) == 4
    members(host, 4)

    os.kill(workers_of(friend)[1], signal.SIGTERM)
    assert until(friend, "summary")["status"] == "stopped"
    while len(until(host, "members")["peers"]) > 2:
        pass
    host.send_signal(signal.SIGINT)
    stopped = until(host, "summary")
    assert host.communicate() and stopped["failures"] == []
    started.append(again := node_a.start(*hosting, "--resume"))
    assert until(again, "start")["first_step"] == stopped["step"]
    assert until(again, "step")["step"] > stopped["step"]


def test_a_suspended_worker_ends_its_host_and_an_expelled_host_goes_whole(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    options = ("--workers", 2, "--json")
    impatient = "from shoal.worlds import process_peers; process_peers.SIBLING_DEADLINES = 2"
    started.append(host := node_a.start("host", "job.toml", "--name", "a", *GLOO, *options, prelude=impatient))
    invitation = until(host, "invitation")["invitation"]
    started.append(friend := machines("b").start("join", invitation, "--name", "b", *options))
    until(friend, "step")
    rows_when(node_a, lambda rows: len(rows) == 2)
    node_a.run("expel", "b")
    assert ["expelled" in failure["text"] for failure in until(friend, "summary")["failures"]] == [True, True]
    while len(until(host, "members")["peers"]) > 2:
        pass

    until(host, "step")
    os.kill(workers_of(host)[0], signal.SIGSTOP)
    assert any("silent for 8 s" in failure["text"] for failure in until(host, "summary")["failures"])
    assert host.communicate() and host.returncode == 3
