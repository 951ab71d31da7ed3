"""With real workers: whatever ends a run, nothing is left behind, and what was done is kept."""

from __future__ import annotations

import ctypes
import json
import os
import select
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import forks
from cli.test_stalls import wait_for
from offline import unavailable

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="looks at processes in /proc")]

Shoal = Callable[..., Any]
LONG = ("--steps", "100000", "--set", "run.log_every=1", "--set", "run.checkpoint_every=1000", "--json")
END_SECONDS = 10.0
NO_NAMESPACE = 77
SYS_PIDFD_OPEN = 434
WITH_OWN_SHARED_MEMORY = f"""
import ctypes, sys
libc = ctypes.CDLL(None)
NEW_MOUNTS, RECURSIVELY_PRIVATE, BIND = 0x20000, 0x44000, 0x1000
if libc.unshare(NEW_MOUNTS) or libc.mount(None, b"/", None, RECURSIVELY_PRIVATE, None):
    sys.exit({NO_NAMESPACE})
assert not libc.mount(sys.argv.pop(1).encode(), b"/dev/shm", None, BIND, None)
from shoal.cli.main import main
main()
"""
"""The command line, with its first argument mounted as ``/dev/shm``. Other tests use the machine's."""


def pidfd_open(pid: int) -> int:
    """`os.pidfd_open`, which conda's Python lacks."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    assert descriptor >= 0, os.strerror(ctypes.get_errno())
    return descriptor


class Run:
    """``shoal train`` in a process of its own, until its first step is reported."""

    def __init__(self, job: Path, *options: str) -> None:
        self._shared_memory = Path(tempfile.mkdtemp(dir=job.resolve().parent))
        python = [sys.executable, "-c", WITH_OWN_SHARED_MEMORY, str(self._shared_memory)]
        argv = [*python, "train", str(job), *LONG, *options]
        self.launcher = forks.Program(argv)
        self.lines: list[dict[str, Any]] = []
        self.until("step")
        if not self.lines and self.end()[0] == NO_NAMESPACE:
            unavailable("needs a mount namespace")
        self.workers = {peer: pid for pid, peer in _children(self.launcher.pid)}
        self._watched = {pid: pidfd_open(pid) for pid in self.workers.values()}

    def until(self, kind: str) -> None:
        """Wait for a report of this kind."""
        for line in self.launcher.stdout:
            self.lines.append(json.loads(line))
            if self.lines[-1]["kind"] == kind:
                break

    def end(self) -> tuple[int | None, str]:
        """Wait for the launcher's end; returns its exit status and what it wrote to standard error."""
        out, err = self.launcher.communicate(timeout=60)
        self.lines += [json.loads(line) for line in out.splitlines() if line]
        return self.launcher.returncode, err

    def assert_nothing_is_left(self) -> None:
        for descriptor in self._watched.values():
            poll = select.poll()
            poll.register(descriptor, select.POLLIN)
            assert poll.poll(1000 * END_SECONDS), "a worker outlives its launcher"
        assert list(self._shared_memory.iterdir()) == []

    def close(self) -> None:
        for pid, descriptor in self._watched.items():
            if self.launcher.poll() is None or not select.select([descriptor], [], [], 0)[0]:
                os.kill(pid, signal.SIGKILL)
            os.close(descriptor)
        self.launcher.kill()
        self.launcher.communicate()


@pytest.fixture
def start(tiny_job: Path) -> Iterator[Callable[..., Run]]:
    runs: list[Run] = []

    def begin(*options: str) -> Run:
        runs.append(Run(tiny_job, *options))
        return runs[-1]

    yield begin
    for run in runs:
        run.close()


def test_ctrl_c_saves_says_how_to_go_on_and_ends_with_130(start: Callable[..., Run], shoal: Shoal) -> None:
    run = start()
    run.launcher.send_signal(signal.SIGINT)
    status, err = run.end()
    summary = run.lines[-1]
    assert (status, err, summary["status"]) == (130, "", "stopped"), summary
    assert Path(summary["checkpoint"], "manifest.json").exists()
    assert f"step-{summary['step']:08}" in summary["checkpoint"]
    assert summary["next"][0].endswith("--resume")
    run.assert_nothing_is_left()
    steps = summary["step"] + 2
    resumed = shoal("train", "job.toml", "--resume", "--steps", steps)
    assert resumed.status == 0 and f"from step {summary['step']}" in resumed.out


@pytest.mark.parametrize(
    ("number", "status"),
    [
        (signal.SIGTERM, 143),
        pytest.param(signal.SIGHUP, 129, marks=pytest.mark.slow),
        pytest.param(signal.SIGUSR1, 138, marks=pytest.mark.slow),
        pytest.param(signal.SIGUSR2, 140, marks=pytest.mark.slow),
    ],
)
def test_other_signals_also_save_and_stop(start: Callable[..., Run], number: int, status: int) -> None:
    run = start()
    run.launcher.send_signal(number)
    ended, err = run.end()
    summary = run.lines[-1]
    assert (ended, err, summary["status"]) == (status, "", "stopped")
    assert Path(summary["checkpoint"], "manifest.json").exists() and summary["next"][0].endswith("--resume")
    run.assert_nothing_is_left()


def test_killed_launcher_takes_its_workers_along(start: Callable[..., Run]) -> None:
    run = start()
    run.launcher.kill()
    run.assert_nothing_is_left()


def _has_pending_signal(pid: int) -> bool:
    """Whether SIGTERM waits for this stopped process."""
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return bool(int(fields["ShdPnd"], 16) >> (signal.SIGTERM - 1) & 1)


def test_second_signal_ends_at_once(start: Callable[..., Run]) -> None:
    run = start("--set", "run.stop_grace=600 s")
    for pid in run.workers.values():
        os.kill(pid, signal.SIGSTOP)  # they will not stop by themselves
    run.launcher.send_signal(signal.SIGINT)
    wait_for(lambda: any(map(_has_pending_signal, run.workers.values())))  # or the second could be handled first
    run.launcher.send_signal(signal.SIGTERM)
    assert run.end()[0] == 130
    run.assert_nothing_is_left()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_a_signal_to_one_worker_stops_all_after_the_same_step(start: Callable[..., Run], number: int) -> None:
    """Preemption of one machine; everybody saves once, and a resume loses nothing."""
    run = start("--workers", "3")
    os.kill(run.workers["worker-2"], number)
    status, err = run.end()
    summary = run.lines[-1]
    assert (status, err, summary["status"]) == (143, "", "stopped")
    assert Path(summary["checkpoint"], "manifest.json").exists() and len(summary["digests"]) == 3
    assert len(list(Path(summary["folder"], "checkpoints").iterdir())) == 1
    run.assert_nothing_is_left()


def test_killed_worker_is_named_and_the_run_replays_to_there(start: Callable[..., Run], shoal: Shoal) -> None:
    """The others name the peer and the step, the summary says how to go on; the run is replayed up to the failure."""
    run = start("--workers", "3", "--set", "run.checkpoint_every=2")
    run.until("checkpoint")
    os.kill(run.workers["worker-1"], signal.SIGKILL)
    status, err = run.end()
    first, *others = err.splitlines()
    assert status == 3 and first.startswith("shoal: worker-1: killed by signal 9 (SIGKILL) after step ")
    assert others and all("peer 'worker-1' at step " in line for line in others)
    summary = run.lines[-1]
    assert summary["status"] == "failed" and Path(summary["timeline"]).exists()
    assert Path(summary["checkpoint"], "manifest.json").exists()
    assert summary["next"][0] == f"shoal train {summary['folder']} --resume"
    run.assert_nothing_is_left()
    ran = shoal("replay", summary["folder"])
    replayed, ending = ran.out.splitlines()
    assert (ran.status, ran.err) == (0, "") and replayed.endswith(
        "of 3 workers: losses and parameters equal to the bit"
    )
    assert "the original run failed: worker-1: killed by signal 9" in ending


def test_silent_worker_is_given_up_after_the_jobs_deadline(start: Callable[..., Run]) -> None:
    run = start("--workers", "3", "--set", "run.peer_deadline=3 s")
    os.kill(run.workers["worker-1"], signal.SIGSTOP)
    status, err = run.end()
    assert status == 3 and "peer 'worker-1' at step " in err and "silent" in err
    run.assert_nothing_is_left()


def _children(parent: int) -> list[tuple[int, str]]:
    """(process, peer) of the workers of a launcher."""
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        try:
            if f"PPid:\t{parent}\n" in (path / "status").read_text():
                found.append((int(path.name), (path / "comm").read_text().strip()))
        except OSError:
            continue
    return found
