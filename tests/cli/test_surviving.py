"""`shoal train` without a failed worker, and over encrypted links: real processes in a network with only loopback."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cli.test_joining import INSIDE, Machine, gate, machines, node_a, started, until  # noqa: F401 - fixtures
from cli.test_stalls import wait_for
from forks import Program
from offline import CLONE_NEWNET
from pacing import Gate
from shoal.analysis.report.summary import Summary
from shoal.runtime.worker import RunFolder

pytestmark = pytest.mark.system
# ruff: noqa: F811 - fixtures

STEPS = 8
TRAIN = ("train", "job.toml", "--steps", STEPS, "--set", "run.precision=float64", "--json")
CONTINUE = ("--set", "run.on_failure=continue")
IROH = ("--set", "run.transport=iroh")


def summary_of(program: Program) -> dict[str, Any]:
    summary = until(program, "summary")
    program.communicate()
    assert program.returncode == summary["exit_status"]
    return summary


def alone(machine: Machine) -> Any:
    """The held-out loss of one undisturbed process."""
    summary = summary_of(machine.start(*TRAIN, "--workers", 1, "--runs", "alone"))
    return pytest.approx(summary["held_out_loss"], rel=1e-6)


def worker(launcher: Program, peer: str) -> int:
    children = (
        pid for task in Path(f"/proc/{launcher.pid}/task").iterdir() for pid in (task / "children").read_text().split()
    )
    return next(int(pid) for pid in children if peer in Path(f"/proc/{pid}/comm").read_text())


def rank(machine: Machine, number: int, size: int, *words: object) -> Program:
    """As torchrun starts it on a machine of its own."""
    where = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(20000 + os.getpid() % 10000), "LOCAL_RANK": "0"}
    environment = machine.environment | where | {"RANK": str(number), "WORLD_SIZE": str(size)}
    argv = [sys.executable, "-c", INSIDE.format(flag=CLONE_NEWNET), machine._network, *map(str, words)]
    return Program(argv, cwd=machine.home, environment=environment)


def test_the_others_finish_without_a_killed_and_a_suspended_worker(
    node_a: Machine, started: list[Program], gate: Gate
) -> None:
    gate.hold(2)
    started.append(run := node_a.start(*TRAIN, *CONTINUE, "--set", "run.peer_deadline=4 s", "--workers", 3))
    until(run, "step")
    os.kill(worker(run, "worker-2"), signal.SIGKILL)
    assert until(run, "members")["peers"] == ["worker-0", "worker-1"]
    gate.hold(4)
    until(run, "step")
    os.kill(sleeper := worker(run, "worker-0"), signal.SIGSTOP)
    gate.hold(6)
    assert until(run, "members")["peers"] == ["worker-1"]
    os.kill(sleeper, signal.SIGCONT)
    wait_for(lambda: not Path(f"/proc/{sleeper}").exists())
    gate.open()
    summary = summary_of(run)
    assert (summary["status"], summary["exit_status"], summary["step"]) == ("done", 0, STEPS)
    said = {failure["peer"]: failure["text"] for failure in summary["failures"]}
    assert "SIGKILL" in said.pop("worker-2") and "was given up" in said.pop("worker-0") and not said
    assert summary["held_out_loss"] == alone(node_a)
    assert (
        "lost        worker-0, worker-2; the others continued"
        in Summary.read(RunFolder(node_a.home / "runs/tiny/1")).lines()
    )
    assert json.loads(node_a.run("export", "runs/tiny/1", "--json"))["step"] == STEPS


def test_a_tolerant_run_stops_and_resumes(node_a: Machine, started: list[Program], gate: Gate) -> None:
    gate.hold(2)
    started.append(run := node_a.start(*TRAIN, *CONTINUE, "--workers", 2))
    until(run, "step")
    run.send_signal(signal.SIGINT)
    stopped = summary_of(run)
    assert (stopped["status"], stopped["failures"]) == ("stopped", [])
    gate.open()
    started.append(run := node_a.start(*TRAIN, *CONTINUE, "--workers", 2, "--resume"))
    assert until(run, "start")["first_step"] == stopped["step"] > 0
    assert summary_of(run)["held_out_loss"] == alone(node_a)


def test_ranks_on_encrypted_links_finish_without_the_first(node_a: Machine, started: list[Program], gate: Gate) -> None:
    gate.hold(2)
    started += (
        ranks := [
            rank(node_a, number, 2, *TRAIN, *CONTINUE, *IROH, "--set", "run.peer_deadline=4 s") for number in range(2)
        ]
    )
    until(ranks[0], "step")
    ranks[0].kill()
    ranks[0].wait()
    gate.open()
    summary = summary_of(ranks[1])
    assert (summary["status"], summary["exit_status"], summary["step"]) == ("done", 0, STEPS)
    assert [failure["peer"] for failure in summary["failures"]] == ["worker-0"]
    assert summary["held_out_loss"] == alone(node_a)


def test_a_pipeline_on_encrypted_links_has_the_bits_of_one_on_tcp(node_a: Machine) -> None:
    pipeline = ("--workers", 2, "--steps", 5, "--set", "plan.execution=modules", "--set", "plan.name=even")
    tcp, quic = (summary_of(node_a.start("train", "job.toml", *pipeline, "--json", *how)) for how in ((), IROH))
    assert tcp["status"] == quic["status"] == "done" and tcp["digests"] == quic["digests"]
    assert len({*tcp["digests"].values()}) == 2


@pytest.mark.parametrize(
    ("override", "said"),
    [("run.collective=engine", "run.collective"), ('plan={name="manual", devices=["a"]}', "names devices")],
)
def test_what_cannot_continue_is_refused(node_a: Machine, shoal: Callable[..., Any], override: str, said: str) -> None:
    ran = shoal("train", node_a.home / "job.toml", *CONTINUE, "--set", override, "--runs", node_a.home / "runs")
    assert ran.status == 2 and said in ran.err
