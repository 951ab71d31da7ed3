"""Members return to an elastic run with the printed commands: real processes, each with its own home and cache."""

from __future__ import annotations

import json
import shlex
import signal
from collections.abc import Callable
from typing import Any

import pytest

from cli.test_joining import JOB, Machine, machines, node_a, started, until
from cli.test_pooling import plan_of
from forks import Program

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]

PATIENT = 'peer_deadline = "30 s"\n'
POOL = (
    JOB.replace("width = 8, layers = 1", "width = 32, layers = 4").replace("size = 8\nmicro = 4", "size = 4\nmicro = 2")
    + f'{PATIENT}precision = "float64"\ncheckpoint_every = 10\nsample = 0\n'
)


def invitation_of(program: Program) -> str:
    return until(program, "invitation")["invitation"]


def stop(program: Program) -> dict[str, Any]:
    """Press Ctrl-C, and return the summary."""
    program.send_signal(signal.SIGINT)
    summary = until(program, "summary")
    program.communicate()
    return summary


def paste(machine: Machine, command: str) -> Program:
    """Start a command that Shoal has printed."""
    return machine.start(*shlex.split(command, comments=True)[1:], "--json")


@pytest.mark.parametrize(("host_name", "friend_name"), [("a", "b"), ("b", "a")])
def test_every_member_of_a_pool_resumes_whichever_name_sorts_first(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], host_name: str, friend_name: str
) -> None:
    (node_a.home / "job.toml").write_text(POOL)
    node_b = machines("node-b")
    options = ("--memory", "1.6 MB", "--json")
    started.append(host := node_a.start("host", "job.toml", "--name", host_name, *options))
    started.append(friend := node_b.start("join", invitation_of(host), "--name", friend_name, *options))
    saved = until(friend, "checkpoint")["step"]
    commands = [stop(member)["next"][0] for member in (friend, host)]

    started.append(host := paste(node_a, commands[1]))
    started.append(friend := paste(node_b, commands[0]))
    for member in (friend, host):
        assert plan_of(member, 2)["step"] >= saved
        until(member, "step")
    for home in (node_a.home, node_b.home):
        for manifest in home.glob("runs/*/1/checkpoints/*/manifest.json"):
            assert "files" not in json.loads(manifest.read_text())["meta"]["trained_by"]["data"]
