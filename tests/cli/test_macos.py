"""`join` and `train` need nothing that only Linux has; see ``tests/macos/sitecustomize.py``."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from cli.test_joining import ALL_REDUCE, JOB, Machine, machines, node_a, started, until
from forks import Program
from shoal.processes.logs import read_events

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]

MACOS = Path(__file__).parents[1] / "macos"


def as_on_macos(machine: Machine, *words: str) -> subprocess.Popen[str]:
    """A fresh interpreter, which is in the network namespace of the `machines` fixture like any subprocess."""
    path = os.pathsep.join(filter(None, [str(MACOS), os.environ.get("PYTHONPATH")]))
    environment = machine.environment | {"PYTHONPATH": path, "WITHOUT_LINUX": str(machine.home / "processes")}
    argv = [sys.executable, "-m", "shoal", *words, "--json"]
    return subprocess.Popen(argv, cwd=machine.home, env=environment, stdout=subprocess.PIPE, text=True)


def test_a_mac_joins_trains_and_leaves(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    mac = machines("mac")
    started.append(hosting := node_a.start("host", "job.toml", "--name", "node-a", "--json", *ALL_REDUCE))
    joining = as_on_macos(mac, "join", until(hosting, "invitation")["invitation"], "--name", "mac")
    try:
        assert len(until(joining, "start")["peers"]) == 2
        assert until(joining, "step")["loss"] < 6
        joining.send_signal(signal.SIGINT)
        summary = until(joining, "summary")
        assert summary["status"] == "stopped" and summary["failures"] == []
        assert joining.wait(60) == 128 + signal.SIGINT
    finally:
        joining.kill()
        joining.communicate()
    assert len((mac.home / "processes").read_text().split()) == 2, "the launcher and its worker"
    assert list(mac.home.glob("runs/*/1/checkpoints/step-*/manifest.json"))


def test_a_mac_trains_from_disk(node_a: Machine) -> None:
    (node_a.home / "job.toml").write_text(JOB.replace("width = 8", "width = 128") + '[memory]\nname = "window"\n')
    training = as_on_macos(node_a, "train", "job.toml", "--workers", "1", "--steps", "2")
    summary = json.loads(training.communicate(timeout=300)[0].splitlines()[-1])
    assert training.returncode == 0 and summary["held_out_loss"] < 6
    assert len((node_a.home / "processes").read_text().split()) == 2
    (log,) = node_a.home.glob("runs/tiny/1/events/*.jsonl")
    assert any(event.kind == "memory" and event.fields["host"] > 0 for event in read_events(log))
