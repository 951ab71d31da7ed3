"""Two homes behind routers and a relay, in the lab, through the commands."""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from cli.test_joining import ALL_REDUCE, JOB, members, started, until
from forks import Program
from shoal.simulation import lab as labs
from simulation.lab.conftest import own_labs
from simulation.lab.hosts import make

pytestmark = pytest.mark.system

__all__ = ["own_labs", "started"]


def test_the_first_host_leaves_and_returns_through_a_relay(
    own_labs: None, tmp_path: Path, started: list[Program]
) -> None:
    routers = (("h-1", "home"), ("h-2", "symmetric"))
    with labs.up(make(3, latency="20 ms", bandwidth="10 Mbps"), labs.Settings(routers=routers)) as lab:

        def start(host: str, *words: str) -> Program:
            (home := tmp_path / host).mkdir(exist_ok=True)
            (home / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 100)
            (home / "job.toml").write_text(JOB)
            own = {f"XDG_{name}_HOME": str(home / name.lower()) for name in ("CONFIG", "CACHE", "STATE")}
            argv = lab.command(host, [sys.executable, "-m", "shoal", *words, "--json"])
            started.append(Program(argv, cwd=home, environment=os.environ | own))
            return started[-1]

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
