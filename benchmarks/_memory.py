"""Runs a command and samples the memory of every process that it starts. Linux only.

Anonymous and shared memory is what a process needs. Mapped file pages (libraries, mapped weights) are reported
separately: the system can drop them, but moving tensors into them saves nothing.
"""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from shoal.devices.heap import build_data_bytes

INTERVAL_S = 0.02
"""Sampling interval. `Process.resident` is exact; the other peaks can miss a shorter spike."""
SEARCH_EVERY = 10
"""Samples between searches for new processes, which would otherwise take a tenth of a core from the command."""


@dataclass
class Process:
    """Peaks of one process, in bytes.

    Args:
        anonymous: anonymous and shared memory.
        mapped: resident pages of mapped files.
        resident: both together, as the kernel recorded it.
    """

    pid: int
    parent: int
    command: str = ""
    anonymous: int = 0
    mapped: int = 0
    resident: int = 0


@dataclass
class Measured:
    """A finished command.

    Args:
        lines: of standard output and error, each with the seconds since the start.
        processes: in order of appearance; the command itself is first.
    """

    code: int = 0
    seconds: float = 0.0
    lines: list[tuple[float, str]] = field(default_factory=list)
    processes: list[Process] = field(default_factory=list)

    @property
    def output(self) -> str:
        return "\n".join(line for _, line in self.lines)

    def table(self, least: float = 50e6) -> str:
        """The processes that took at least `least` bytes."""
        rows = [f"{'process':<10}{'anonymous':>12}{'mapped files':>15}{'resident':>12}"]
        for n, p in enumerate(self.processes):
            if p.resident >= least:
                name = f"child {n}" if n else "launcher"
                rows.append(f"{name:<10}{p.anonymous / 1e9:9.2f} GB{p.mapped / 1e9:12.2f} GB{p.resident / 1e9:9.2f} GB")
        return "\n".join(rows)


def run(
    command: Sequence[str | Path],
    *,
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
    cap: float | None = None,
    timeout: float = 3600.0,
    interval_s: float = INTERVAL_S,
    show: Callable[[float, str], None] = lambda seconds, line: None,
) -> Measured:
    """Run `command` to its end, or kill it and its children after `timeout` seconds.

    Args:
        env: added to this process's environment.
        cap: bytes of private memory (``RLIMIT_DATA``) that each process may have, beside a GPU's libraries.
        interval_s: between samples. The default takes about a twentieth of a core.
        show: called with each line as it arrives.
    """

    def limit() -> None:
        if cap is not None:
            nbytes = int(cap + build_data_bytes())
            resource.setrlimit(resource.RLIMIT_DATA, (nbytes, nbytes))

    result, start = Measured(), time.monotonic()
    child = subprocess.Popen(
        command,
        cwd=cwd,
        env={**os.environ, "PYTHONUNBUFFERED": "1", **(env or {})},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        preexec_fn=None if cap is None else limit,  # noqa: PLW1509 - it takes no lock
    )

    def read() -> None:
        for line in child.stdout or ():
            result.lines.append((time.monotonic() - start, line.rstrip("\n")))
            show(*result.lines[-1])

    reader, seen = threading.Thread(target=read, daemon=True), dict[int, Process]()
    reader.start()
    try:
        while child.poll() is None and time.monotonic() - start < timeout:
            tree = _tree(child.pid, os.getpid())
            for _ in range(SEARCH_EVERY):
                for pid, parent in tree:
                    _sample(seen.setdefault(pid, Process(pid, parent)))
                time.sleep(interval_s)
    finally:
        for pid, _ in _tree(child.pid, os.getpid()) if child.poll() is None else ():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    result.code, result.seconds, result.processes = child.wait(), time.monotonic() - start, [*seen.values()]
    reader.join(5.0)
    return result


def _tree(pid: int, parent: int) -> list[tuple[int, int]]:
    """(process, its parent) for `pid` and its descendants."""
    found = [(pid, parent)]
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError):
                for child in Path(f"/proc/{pid}/task/{thread}/children").read_text().split():
                    found += _tree(int(child), pid)
    return found


def _sample(process: Process) -> None:
    with suppress(OSError, KeyError):  # it has just ended
        lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
        size = {line.split(":")[0]: int(line.split()[1]) * 1024 for line in lines if line.endswith(" kB")}
        process.anonymous = max(process.anonymous, size["RssAnon"] + size["RssShmem"])
        process.mapped = max(process.mapped, size["RssFile"])
        process.resident = max(process.resident, size["VmHWM"])
        process.command = Path(f"/proc/{process.pid}/cmdline").read_text().replace("\0", " ").strip() or process.command
