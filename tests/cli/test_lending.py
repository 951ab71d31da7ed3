"""A machine that is lent to a host, through the commands. Both are behind routers in the lab."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from cli.test_joining import ALL_REDUCE, JOB, SHORT_BURSTS, started, until
from forks import Program
from pacing import Gate
from shoal import cluster as clusters
from shoal import job as jobs
from shoal.simulation import lab as labs
from simulation.lab.conftest import own_labs
from simulation.lab.hosts import make

pytestmark = pytest.mark.system

__all__ = ["own_labs", "started"]

HOSTS = {"server": "h-0", "host": "h-1", "friend": "h-2", "stranger": "h-3"}
PROGRAM = """
from shoal.simulation.lab import namespaces
namespaces.enter({net!r}, user={user!r})
{prelude}
from shoal.cli.main import main
main()
"""
FORKED_LAUNCHERS = "import lenders; lenders.fork_launchers(6)"


class Homes:
    """The machines of `HOSTS`, each with a home of its own, and a `shoal relay` on the server."""

    def __init__(self, lab: labs.Lab, root: Path, programs: list[Program]) -> None:
        self._lab = lab
        self._root = root
        self._programs = programs
        for name in HOSTS:
            (root / name).mkdir()
            (root / name / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 100)
            (root / name / "job.toml").write_text(JOB)
        self.relay = json.loads(self.start("server", "relay").stdout.readline())["invitation"]

    def start(self, name: str, *words: str, prelude: str = "") -> Program:
        home = self._root / name
        own = {f"XDG_{kind}_HOME": str(home / kind.lower()) for kind in ("CONFIG", "CACHE", "STATE")}
        code = PROGRAM.format(net=self._lab.nets[HOSTS[name]], user=self._lab.user, prelude=SHORT_BURSTS + prelude)
        program = Program([sys.executable, "-c", code, *words, "--json"], cwd=home, environment=os.environ | own)
        self._programs.append(program)
        return program

    def run(self, name: str, *words: str) -> Any:
        program = self.start(name, *words)
        out, errors = program.communicate()
        assert program.returncode == 0, errors
        return json.loads(out)

    def refusal(self, name: str, *words: str) -> str:
        program = self.start(name, *words)
        _, errors = program.communicate()
        assert program.returncode == 2, errors
        return errors

    def host(self, *words: str, name: str = "host") -> Program:
        return self.start(name, "host", "job.toml", "--relay", self.relay, *ALL_REDUCE, *words)


@pytest.fixture
def homes(own_labs: None, tmp_path: Path, started: list[Program]) -> Iterator[Homes]:
    routers = tuple((host, "home") for name, host in HOSTS.items() if name != "server")
    with labs.up(make(len(HOSTS), latency="10 ms", bandwidth="20 Mbps"), labs.Settings(routers=routers)) as lab:
        yield Homes(lab, tmp_path, started)


def lend(homes: Homes, *words: str, prelude: str = FORKED_LAUNCHERS) -> Program:
    line = homes.run("host", "borrow", "--relay", homes.relay)["invitation"]
    lender = homes.start("friend", "lend", line, "--name", "friend", "--threads", "1", *words, prelude=prelude)
    reaches(lender, "waiting")
    return lender


def reaches(lender: Program, state: str) -> str:
    """The text of the next report of the lending, which must have this state."""
    report = until(lender, "lending")
    while report["state"] == "refused" != state:  # a refused caller dials several times
        report = until(lender, "lending")
    assert report["state"] == state, report
    return report["text"]


def trains_with_host(lender: Program) -> None:
    reaches(lender, "joining")
    assert len(until(lender, "start")["peers"]) == 2
    until(lender, "step")


def processes_with_files_in(folder: Path, program: Program) -> list[psutil.Process]:
    users = []
    for process in psutil.Process(program.pid).children(recursive=True):
        with suppress(psutil.Error):
            if any(Path(file.path).is_relative_to(folder) for file in process.open_files()):
                users.append(process)
    return users


def test_a_lent_machine_serves_three_runs_of_its_host_and_no_other_key(homes: Homes, tmp_path: Path) -> None:
    lent_runs = tmp_path / "friend" / "runs"
    lender = lend(homes, "--memory", "2 GB", "--disk", "30 MB")

    gate = Gate(tmp_path)
    gate.hold(2)
    first = homes.start("host", "host", "job.toml", *ALL_REDUCE, "--steps", "12")  # with the loan's relay
    reaches(lender, "joining")
    until(lender, "start")
    gate.open()
    ours = until(lender, "summary")
    theirs = until(first, "summary")
    assert (ours["status"], ours["step"], ours["held_out_loss"]) == ("done", 12, theirs["held_out_loss"])
    reaches(lender, "waiting")
    assert not processes_with_files_in(lent_runs, lender)

    # Another host has the address of the lent machine, and dials it as its own host does.
    homes.run("stranger", "borrow", "--relay", homes.relay)
    for name in ("loans.json", "dispatcher.json"):
        record = Path("state/shoal/borrowing/network") / name
        (tmp_path / "stranger" / record).write_bytes((tmp_path / "host" / record).read_bytes())
    other = homes.host(name="stranger")
    assert "this machine is lent only to" in reaches(lender, "refused")
    other.kill()

    second = homes.host("--set", "optimizer.lr=0.01")
    trains_with_host(lender)
    second.kill()

    third = homes.host("--set", "optimizer.lr=0.005")
    reaches(lender, "leaving")
    reaches(lender, "waiting")
    trains_with_host(lender)
    for process in processes_with_files_in(lent_runs, lender):
        with suppress(psutil.NoSuchProcess):
            process.kill()
    reaches(lender, "failed")
    reaches(lender, "waiting")
    trains_with_host(lender)
    assert homes.run("host", "end")["kind"] == "ended"
    assert until(third, "summary")["ended_by"]
    while until(lender, "lending")["state"] != "waiting":  # it may hear of the end from the host's command first
        pass
    assert not processes_with_files_in(lent_runs, lender)
    folders = sorted(lent_runs.glob("lent-to-*/tiny-open/*"))
    assert [jobs.load(folder / "job.toml").optimizer.lr for folder in folders] == [0.02, 0.01, 0.005]
    assert all(clusters.load(folder / "cluster.toml").devices[0].memory_bytes <= 2e9 for folder in folders)

    (loan,) = homes.run("host", "borrow", "--list")["loans"]
    assert homes.run("host", "borrow", "--end", "friend") == {"ended": [loan["name"]], "unreached": []}
    assert "has ended the loan" in reaches(lender, "ended")
    assert lender.wait() == 0


def test_a_lent_machine_refuses_code_and_private_data_and_tells_its_host(homes: Homes, tmp_path: Path) -> None:
    for name in ("host", "friend"):
        (tmp_path / name / "own.py").write_text("open('imported', 'w').close()\nfrom shoal.models.gpt import GPT\n")
    lender = lend(homes)
    private = homes.start("host", "host", "job.toml", "--relay", homes.relay, "--set", "data.private=true")
    invitation = until(private, "invitation")["invitation"]
    assert "this invitation is for one run" in homes.refusal("friend", "lend", invitation)

    host = homes.host("--set", "model.factory='own:GPT'")  # the private run has not taken the machine
    assert "is invited" in until(host, "borrowing")["text"]
    reaches(lender, "joining")
    assert "lend again with --allow own:GPT" in reaches(lender, "failed")
    reason = until(host, "borrowing")["text"]
    assert "own:GPT" in reason and str(tmp_path) not in reason
    assert not (tmp_path / "friend" / "imported").exists()

    line = homes.run("host", "borrow")["invitation"]
    assert "use `shoal lend`" in homes.refusal("friend", "join", line)
    assert "already" in homes.refusal("friend", "lend", line)
    lender.send_signal(signal.SIGINT)
    assert lender.wait() == 128 + signal.SIGINT


@pytest.mark.slow
def test_a_spawned_launcher_leaves_the_run_when_the_loan_ends(homes: Homes) -> None:
    lender = lend(homes, prelude="")
    homes.host()
    trains_with_host(lender)
    assert homes.run("host", "borrow", "--end", "all")["unreached"] == []
    assert until(lender, "summary")["status"] == "stopped"
    assert lender.wait() == 0
