"""Everybody gets the result of an elastic run: real members with separate homes, and a disk that is really full."""

from __future__ import annotations

import errno
import itertools
import json
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from cli.test_joining import JOB, Machine, gate, machines, node_a, started, until
from forks import Program
from offline import unavailable
from pacing import Gate

__all__ = ["gate", "machines", "node_a", "started"]

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

RUN = "runs/tiny-open/1"
STEPS = 14
ENTER = """
import ctypes, os
home = os.getcwd()
assert not ctypes.CDLL(None).setns(os.open("/proc/{pid}/ns/mnt", os.O_RDONLY), 0)
os.chdir(home)
from shoal.processes import monitors
monitors.DISK_EVERY_S = 0  # with every report
"""


class Disk:
    """A small file system at `folder`, which only the commands with this `prelude` see."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        script = 'mount -t tmpfs -o size=8m,nr_inodes=400 tmpfs "$0" && echo mounted && exec cat'
        argv = ["unshare", "-m", "sh", "-c", script, str(folder)]
        self.holder = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.holder.stdout is not None
        if not self.holder.stdout.readline():
            unavailable("needs a mount namespace of its own")
        self.prelude = ENTER.format(pid=self.holder.pid)
        self.root = Path(f"/proc/{self.holder.pid}/root{folder}")

    def fill(self) -> None:
        """Leave no block and no inode."""
        with pytest.raises(OSError, match=rf"Errno {errno.ENOSPC}"):
            (self.root / "ballast").write_bytes(bytes(8 << 20))
        for number in itertools.count():
            try:
                (self.root / f"ballast-{number}").touch()
            except OSError:
                return

    def clear(self) -> None:
        for file in self.root.glob("ballast*"):
            file.unlink()


@pytest.fixture
def disk_at() -> Iterator[Callable[[Path], Disk]]:
    disks = list[Disk]()
    yield lambda folder: disks.append(Disk(folder)) or disks[-1]
    for disk in disks:
        disk.holder.communicate()


def ending(program: Program) -> tuple[list[dict[str, Any]], str]:
    """The remaining reports of a command, and its error output."""
    out, err = program.communicate()
    assert "Traceback" not in err
    return [json.loads(line) for line in out.splitlines()], err


def exported(machine: Machine, prelude: str = "") -> dict[str, torch.Tensor]:
    program = machine.start("export", RUN, "--out", "exported", "--force", prelude=prelude)
    err = program.communicate()[1]
    assert program.returncode == 0, err
    return {name: value.clone() for name, value in load_file(machine.home / "exported/model.safetensors").items()}


def write_job(host: Machine, settings: str) -> None:
    (host.home / "job.toml").write_text(JOB.replace("steps = 1000000", f"steps = {STEPS}") + settings)


JOIN = ("--name", "b", "--json")


@pytest.mark.parametrize(
    "settings", ["", '[plan]\nname = "even"\nexecution = "modules"\n'], ids=["data-parallel", "pooled"]
)
def test_friend_with_a_full_disk_fails_alone_and_fetches_the_model_later(
    node_a: Machine,
    machines: Callable[[str], Machine],
    started: list[Program],
    disk_at: Callable[[Path], Disk],
    gate: Gate,
    settings: str,
) -> None:
    node_b = machines("node-b")
    disk = disk_at(node_b.home / "runs")
    write_job(node_a, settings)
    gate.hold(0)
    started.append(host := node_a.start("host", "job.toml", "--name", "a", "--json"))
    started.append(friend := node_b.start("join", until(host, "invitation")["invitation"], *JOIN, prelude=disk.prelude))
    gate.hold(until(host, "members")["step"] + 2)
    until(friend, "step")
    disk.fill()
    gate.hold(STEPS - 1)
    warning = until(friend, "unsaved")
    assert warning["step"] < STEPS and "free some disk space" in warning["text"]
    gate.open()

    reports, err = ending(friend)
    assert friend.returncode == 2 and "the last checkpoint could not be saved" in err
    assert all("No space left on device" in line for line in err.splitlines())
    assert "unsaved" not in [report["kind"] for report in reports]
    reports, err = ending(host)
    assert (host.returncode, err, reports[-1]["status"]) == (0, "", "done")
    assert [name[0] for name in reports[-1]["missing"]] == ["b"]
    assert "unsaved" not in [report["kind"] for report in reports]
    final = exported(node_a)

    started.append(host := node_a.start("join", RUN, "--serve", "--json"))
    until(host, "serving")
    started.append(friend := node_b.start("join", RUN, *JOIN, prelude=disk.prelude))
    assert "No space left on device" in ending(friend)[1] and friend.returncode == 2
    disk.clear()
    started.append(friend := node_b.start("join", RUN, *JOIN, prelude=disk.prelude))
    assert (ending(friend)[0][-1]["status"], friend.returncode) == ("done", 0)
    host.send_signal(signal.SIGINT)
    summary = ending(host)[0][-1]
    assert (summary["status"], summary["missing"]) == ("done", [])
    torch.testing.assert_close([exported(node_b, disk.prelude), exported(node_a)], [final, final], rtol=0, atol=0)


def test_resumed_private_run_waits_and_a_site_that_left_gets_the_model(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], gate: Gate
) -> None:
    node_b = machines("node-b")
    write_job(node_a, "[mixing]\nperiod = 2\nsecure = false\n")  # a secure round needs two members
    gate.hold(4)
    (node_b.home / "own.txt").write_text("a stitch in time saves nine, and haste makes waste. " * 60)
    started.append(host := node_a.start("host", "job.toml", "--set", "data.private=true", "--name", "a", "--json"))
    started.append(site := node_b.start("join", until(host, "invitation")["invitation"], "--data", "own.txt", *JOIN))
    while until(site, "step")["step"] < 4:
        pass
    for program in (host, site):
        program.send_signal(signal.SIGINT)
    stopped = [ending(program)[0][-1] for program in (host, site)]
    gate.open()

    started.append(site := node_b.start("join", RUN, *JOIN))
    waiting = until(site, "waiting")
    assert waiting["step"] == stopped[1]["step"] and f"`shoal join {RUN} --min-members 1`" in waiting["text"]
    site.send_signal(signal.SIGINT)
    assert ending(site)[0][-1]["step"] == stopped[1]["step"]
    started.append(site := node_b.start("join", RUN, "--min-members", 1, "--serve", *JOIN))
    assert until(site, "serving")["step"] == STEPS

    started.append(host := node_a.start("join", RUN, "--json"))
    summary = ending(host)[0][-1]
    assert (host.returncode, summary["status"], summary["rounds"]) == (0, "done", STEPS // 2)
    assert [*summary["member_rounds"].values()] == [stopped[0]["step"] // 2, STEPS // 2]
    site.send_signal(signal.SIGINT)
    assert ending(site)[0][-1]["member_rounds"] == summary["member_rounds"]
    torch.testing.assert_close(exported(node_a), exported(node_b), rtol=0, atol=0)
