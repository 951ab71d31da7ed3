"""Faults of a lab beyond cut links: what arrives over a corrupting one is right, and a host's clock, disk and processes
do what a script says."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest

from shoal.simulation import lab as labs
from shoal.simulation.lab import Change, Lab, load_script
from simulation.lab.hosts import ECHO, make, said, serving

pytestmark = pytest.mark.system

DIGEST = """
import hashlib, socket
with socket.create_server(("", 9)) as server:
    print("ready")
    while True:
        connection, _ = server.accept()
        with connection:
            heard = hashlib.sha256()
            while chunk := connection.recv(1 << 16):
                heard.update(chunk)
            connection.sendall(heard.digest())
"""
SEND = """
import hashlib, random, socket
data = random.Random(1).randbytes(1_500_000)
with socket.create_connection(("h-1", 9), timeout=60) as s:
    s.sendall(data)
    s.shutdown(socket.SHUT_WR)
    print(s.recv(32) == hashlib.sha256(data).digest())
"""
TICK = """
import sys, time
print("ready")
for line in sys.stdin:
    print(time.time() - time.monotonic(), time.monotonic())
"""
WRITE = """
import sys
print("ready")
for line in sys.stdin:
    try:
        with open(sys.argv[1], "w") as file:
            file.write("all of it")
        print("written")
    except OSError as error:
        print(type(error).__name__)
"""


def test_what_arrives_over_a_corrupting_link_is_right(two: Lab) -> None:
    """Every twentieth packet has a wrong bit; TCP notices and sends them again."""
    two.change(Change(do="set", from_="h-0", to="h-1", corrupt=0.05, bandwidth=1.25e6))
    with serving(two, "h-1", DIGEST):
        assert said(two, "h-0", SEND, timeout=120) == "True"


def ask(process: object) -> str:
    process.stdin.write("?\n")  # type: ignore[attr-defined]
    process.stdin.flush()  # type: ignore[attr-defined]
    return process.stdout.readline().strip()  # type: ignore[attr-defined]


def test_a_clock_jumps_and_monotonic_time_does_not(two: Lab, tmp_path: Path) -> None:
    (tmp_path / "tick.py").write_text(TICK)
    with serving(two, "h-1", TICK, module=tmp_path / "tick.py") as process:
        before, began = map(float, ask(process).split())
        two.change(Change(do="jump-clock", host="h-1", by=-7200.0))
        after, then = map(float, ask(process).split())
    assert abs(after - before + 7200.0) < 1.0
    assert 0.0 <= then - began < 60.0


def test_nothing_can_be_written_while_the_disk_is_full(two: Lab, tmp_path: Path) -> None:
    with serving(two, "h-1", WRITE, str(tmp_path / "there")) as process:
        assert ask(process) == "written"
        two.change(Change(do="fill-disk", host="h-1"))
        assert ask(process) == "OSError"
        two.change(Change(do="free-disk", host="h-1"))
        assert ask(process) == "written"


def test_a_crash_closes_connections_and_a_host_joins_again(own_labs: None, tmp_path: Path) -> None:
    """Unlike one that is killed, whose links go, too. Who joins runs the command."""
    script, mark = tmp_path / "churn.toml", tmp_path / "mark"
    script.write_text(
        '[[event]]\nat = "1 ms"\ndo = "kill"\nhost = "h-1"\n[[event]]\nat = "50 ms"\ndo = "join"\nhost = "h-1"\n'
    )
    with labs.up(make()) as lab:
        with serving(lab, "h-1", ECHO) as process:
            lab.change(Change(do="crash", host="h-1"))
            assert process.wait(10) == -signal.SIGKILL
        assert all(way["up"] for way in lab.status()["ways"])
        lab.play(load_script(script, lab.hosts), joining=["touch", str(mark)])
        until = time.monotonic() + 20
        while not mark.exists() and time.monotonic() < until:
            time.sleep(0.01)
        assert mark.exists()
        assert all(way["up"] for way in lab.status()["ways"])
