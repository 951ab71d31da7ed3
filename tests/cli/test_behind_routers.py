"""Homes behind routers, with and without a relay, in the lab, through the commands."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from cli.test_joining import ALL_REDUCE, JOB, members, started, until, until_each
from forks import Program
from pacing import Gate
from shoal.simulation import lab as labs
from simulation.lab.conftest import own_labs
from simulation.lab.hosts import make

pytestmark = pytest.mark.system

__all__ = ["own_labs", "started"]

STEPS = 60
RUN = "runs/tiny-open/1"
HOSTING = ("host", "job.toml", "--name", "host", "--steps", str(STEPS))


def start_at(lab: labs.Lab, root: Path, started: list[Program], host: str, *words: str) -> Program:
    (home := root / host).mkdir(exist_ok=True)
    (home / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 100)
    (home / "job.toml").write_text(JOB)
    own = {f"XDG_{name}_HOME": str(home / name.lower()) for name in ("CONFIG", "CACHE", "STATE")}
    argv = lab.command(host, [sys.executable, "-m", "shoal", *words, "--json"])
    started.append(Program(argv, cwd=home, environment=os.environ | own))
    return started[-1]


def test_the_first_host_leaves_and_returns_through_a_relay(
    own_labs: None, tmp_path: Path, started: list[Program]
) -> None:
    routers = (("h-1", "home"), ("h-2", "symmetric"))
    with labs.up(make(3, latency="20 ms", bandwidth="10 Mbps"), labs.Settings(routers=routers)) as lab:
        start = partial(start_at, lab, tmp_path, started)
        line = json.loads(start("h-0", "relay", "--name", "hub").stdout.readline())["invitation"]
        host = start("h-1", "host", "job.toml", "--name", "host", "--relay", line, *ALL_REDUCE)
        friend = start("h-2", "join", until(host, "invitation")["invitation"], "--name", "friend")
        peers = until(friend, "start")["peers"]
        until(friend, "step")
        host.send_signal(signal.SIGINT)
        host.communicate()
        left_at = members(friend, 1)["step"]

        back = start("h-1", "join", "runs/tiny-open/1")
        begun = until(back, "start")
        assert begun["peers"] == members(friend, 2)["peers"] == peers and begun["first_step"] > left_at
        for program in (back, friend):
            while until(program, "step")["step"] < begun["first_step"] + 60:
                pass


@dataclass
class LeftRun:
    """A run whose host has left after a few steps. Its friend is behind a router, and waits at the `gate`."""

    at_host: Callable[..., Program]
    friend: Program
    gate: Gate

    def let_friend_train(self, steps: int) -> None:
        """The host, once it is back, then takes steps only for a change of members."""
        self.gate.hold(steps)
        while until(self.friend, "step")["step"] < steps:
            pass
        self.gate.hold(0)


@pytest.fixture
def left(own_labs: None, tmp_path: Path, started: list[Program]) -> Iterator[LeftRun]:
    gate = Gate(tmp_path)
    gate.hold(2)
    with labs.up(make(2, latency="10 ms", bandwidth="20 Mbps"), labs.Settings(routers=(("h-1", "home"),))) as lab:
        start = partial(start_at, lab, tmp_path, started)
        host = start("h-0", *HOSTING, *ALL_REDUCE)
        invitation = until(host, "invitation")["invitation"]
        friend = start("h-1", "join", invitation, "--name", "friend", "--threads", "1", "--keep-for", "1h")
        gate.hold(until(friend, "start")["first_step"] + 4)
        until(friend, "step")
        host.send_signal(signal.SIGINT)
        host.communicate()
        yield LeftRun(partial(start, "h-0"), friend, gate)


def reports_to_end(program: Program, status: int = 0) -> list[dict[str, Any]]:
    out, err = program.communicate()
    assert program.returncode == status, err
    return [json.loads(line) for line in out.splitlines()]


def test_a_host_that_cannot_call_its_friend_returns_without_repeating_steps(left: LeftRun) -> None:
    left.let_friend_train(40)
    host = left.at_host(*HOSTING, *ALL_REDUCE, "--resume")
    alone = until(host, "start")
    assert len(alone["peers"]) == 1
    assert alone["first_step"] < 20
    joined = until_each(host, "members")
    left.gate.open()
    assert "step" not in joined
    assert 40 <= joined["members"]["step"] < 45
    summary = reports_to_end(host)[-1]
    assert [*summary["digests"].values()] == [*reports_to_end(left.friend)[-1]["digests"].values()]


@pytest.mark.slow
def test_a_host_that_cannot_call_its_friend_gets_the_model_that_it_has_kept(left: LeftRun) -> None:
    """It may reach the last step alone before the friend calls."""
    left.gate.open()
    until(left.friend, "serving")
    host = reports_to_end(left.at_host(*HOSTING, *ALL_REDUCE, "--resume"))[-1]
    friend = reports_to_end(left.friend)[-1]
    assert [*host["digests"].values()] == [*friend["digests"].values()]
    assert host["work_shares"] == friend["work_shares"]
    assert max(host["work_shares"], key=host["work_shares"].get).startswith("friend-")
    assert friend["missing"] == []


@pytest.mark.slow
def test_a_host_that_cannot_call_its_friend_ends_the_run(left: LeftRun) -> None:
    left.let_friend_train(40)
    assert reports_to_end(left.at_host("end", RUN))[-1]["unreached"] == []
    assert reports_to_end(left.friend, 128 + signal.SIGTERM)[-1]["ended_by"].startswith("host-")
