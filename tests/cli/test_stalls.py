"""A member that waits says for whom and why, dials again, and ends promptly on Ctrl-C."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import forks
from cli.test_joining import Machine, machines, node_a, started, until
from forks import Program
from shoal import cluster as clusters
from shoal.launcher.internal.stalls import stall_cause
from shoal.roster.credentials import MemberView, NetworkFolder, View

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]

RUN = "runs/tiny-open/1"
SHORT_DEADLINE = ("--set", "run.peer_deadline=2 s")
HELD_AT_LOAD = """
import os, time
from shoal.processes import session
run_open = session.run_open
def held(*arguments, **keywords):
    open("held", "w").close()
    while os.path.exists("held"):
        time.sleep(0.02)
    return run_open(*arguments, **keywords)
session.run_open = held
"""
"""Holds a worker after its launcher has downloaded the run and before it connects."""
LONG_FIRST_STEP = """
import os, time
from shoal.core.world import Work
from shoal.runtime.loop.epoch_loop import Training
begin = Training.begin
def evaluate():
    while not os.path.exists("evaluated"):
        time.sleep(0.02)
async def begin_slowly(self):
    await self.world.run(evaluate, Work("evaluate"))
    await begin(self)
Training.begin = begin_slowly
"""


def member(peer: str, *, received: float = 0.0, sent: float = 0.0, **doing: Any) -> MemberView:
    return MemberView(peer=peer, part="member", doing=doing, received_bytes_per_s=received, sent_bytes_per_s=sent)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("doing", "others", "cause"),
    [
        ({"newcomer": True}, [], "no member answers: dialling a, b"),
        ({"newcomer": True}, [member("b", newcomer=True)], "no member answers: dialling a, b"),
        ({"newcomer": True}, [member("a", computing="plan")], "waiting to be admitted by a, which is planning"),
        ({"doing": "spare", "awaits": "a"}, [member("a", computing="forward")], ""),
        ({"computing": "evaluate"}, [], "evaluating"),
        ({"computing": "forward"}, [], ""),
        ({"awaits": "a"}, [member("a", computing="load")], "waiting for a, which is loading the model"),
        ({"awaits": "a"}, [member("a", computing="\x1b[2J")], "waiting for a, which is computing"),
        ({"awaits": "a"}, [member("a", received=2e6)], "waiting for a, which is sending at 2 MB/s"),
        ({"awaits": "a"}, [member("a", sent=2e6)], "waiting for a, which is receiving at 2 MB/s"),
        ({"awaits": "a"}, [member("a", awaits="b"), member("b")], "waiting for a, which is waiting for b"),
        ({"awaits": "a"}, [member("a", awaits="\x1b[2J")], "waiting for a"),
    ],
)
def test_the_cause_names_the_awaited_member(doing: dict[str, Any], others: list[MemberView], cause: str) -> None:
    view = View(me="me", address="", at=0.0, doing=doing, others=tuple(others))
    assert stall_cause(view, ["a", "b"]) == cause


def wait_for(condition: Callable[[], object], *, every_s: float = 0.02) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(every_s)


def read_until(program: Program, text: str) -> None:
    assert any(text in line for line in program.stdout), program.communicate()[1]


def signal_all(program: Program, number: int) -> None:
    workers = Path(f"/proc/{program.pid}/task/{program.pid}/children").read_text().split()
    for pid in (*map(int, workers), program.pid):
        os.kill(pid, number)


def test_a_joiner_whose_host_has_gone_says_so_and_stops_on_the_first_interrupt(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    started.append(host := node_a.start("host", "job.toml", "--name", "a", "--json"))
    node_b = machines("node-b")
    started.append(friend := node_b.start("join", until(host, "invitation")["invitation"], prelude=HELD_AT_LOAD))
    wait_for((node_b.home / "held").exists)
    host.send_signal(signal.SIGINT)
    host.communicate()
    (node_b.home / "held").unlink()
    read_until(friend, "no member answers: dialling a-")
    friend.send_signal(signal.SIGINT)
    out, errors = friend.communicate(timeout=20)  # less than run.stop_grace
    assert friend.returncode == 130
    assert "stopped" in out and "killed" not in errors

    started.append(friend := node_b.start("join", RUN))  # it has no checkpoint, so it must not train alone
    read_until(friend, "no member answers: dialling a-")
    started.append(host := node_a.start("host", "job.toml", "--resume", "--json"))
    read_until(friend, "2 workers")
    assert NetworkFolder(node_b.home / RUN).views()[0].others


def test_a_joiner_that_is_expelled_before_its_admission_is_told_so(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    started.append(host := node_a.start("host", "job.toml", "--json"))
    node_b = machines("node-b")
    started.append(friend := node_b.start("join", until(host, "invitation")["invitation"], prelude=HELD_AT_LOAD))
    wait_for((node_b.home / "held").exists)
    (name,) = clusters.load(node_b.home / RUN / "cluster.toml").peers
    node_a.run("expel", name)
    (node_b.home / "held").unlink()
    assert "this machine was expelled" in friend.communicate()[1]


def test_a_joiner_outlasts_a_host_that_is_suspended_before_it_has_sent_the_model(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    started.append(host := node_a.start("host", "job.toml", "--name", "a", *SHORT_DEADLINE, prelude=LONG_FIRST_STEP))
    invitation = next(line for line in host.stdout if "shoal join shoal1" in line)
    started.append(friend := machines("node-b").start("join", invitation))
    read_until(friend, "which is evaluating")
    signal_all(host, signal.SIGSTOP)
    read_until(friend, "no member answers: dialling a-")
    signal_all(host, signal.SIGCONT)
    (node_a.home / "evaluated").touch()
    read_until(friend, "2 workers")
    read_until(friend, "loss")


def test_a_second_interrupt_ends_a_command_that_is_stuck_in_native_code() -> None:
    program = """
import ctypes, signal
from shoal.cli import main
from shoal.launcher.internal import elastic
def stuck(emit):
    print("stuck", flush=True)
    lock = ctypes.create_string_buffer(64)
    for _ in range(2):
        ctypes.CDLL(None).pthread_mutex_lock(lock)
elastic._read_invitation = stuck
main.main(["join"])
"""
    command = forks.Program([sys.executable, "-c", program])
    assert command.stdout.readline() == "stuck\n"
    for _ in range(2):
        time.sleep(0.2)  # two pending signals would count as one
        command.send_signal(signal.SIGINT)
    command.communicate(timeout=10)
    assert command.returncode == 130
