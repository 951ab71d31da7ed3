"""``shoal peers`` shows everybody the same club, in real processes."""

from __future__ import annotations

import json
import signal
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from cli.test_joining import ALL_REDUCE, Machine, gate, machines, node_a, started, until
from forks import Program
from pacing import Gate

pytestmark = pytest.mark.system

__all__ = ["gate", "machines", "node_a", "started"]


def leave(program: Program) -> None:
    program.send_signal(signal.SIGINT)
    program.communicate()


def totals(machine: Machine) -> dict[str, Any]:
    """Each member's work, and the traffic of those that have left."""
    members = json.loads(machine.run("peers", "--json"))["members"]
    return {each["name"]: (each["flops"], each["state"] == "left" and each["uploaded_bytes"]) for each in members}


def test_a_late_joiner_and_a_resumed_host_see_the_same_totals(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], gate: Gate
) -> None:
    started.append(host := node_a.start("host", "job.toml", "--name", "The Host", *ALL_REDUCE, "--json"))
    invitation = until(host, "invitation")["invitation"]
    started.append(first := machines("first").start("join", invitation, "--name", "Zoë", "--json"))
    for _ in range(4):
        until(first, "step")
    leave(first)
    late = machines("late")
    started.append(second := late.start("join", invitation, "--name", "late", "--json"))
    until(second, "step")
    leave(host)
    started.append(host := node_a.start("host", "runs/tiny-open/1", "--resume", "--json"))
    until(host, "step")
    until(host, "step")
    gate.hold(0)
    for program in (host, second):
        threading.Thread(target=program.stdout.read, daemon=True).start()

    deadline = time.monotonic() + 60
    while (seen := totals(node_a)) != totals(late) or seen != totals(node_a):
        assert time.monotonic() < deadline, seen
        time.sleep(0.5)
    assert seen.keys() == {"The Host", "Zoë", "late"} and all(flops > 0 for flops, _ in seen.values())
    assert seen["Zoë"][1] > 10_000
    *rows, progress = late.run("peers").splitlines()
    assert '("The Host", host)' in rows[2] and rows[3].split()[1:3] == ['("Zoë")', "left"]
    assert progress.startswith("step ") and " loss " in progress and progress.endswith(" left")
