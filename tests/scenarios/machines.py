"""A member's machine, and the commands that are typed on it. Each is forked from the tester, which has imported all."""

from __future__ import annotations

import faulthandler
import os
import re
import shlex
import signal
import sys
import time
import traceback
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import lenders
from shoal.cli.main import main
from shoal.preparation import resources
from shoal.processes.forkserver import ForkServer
from shoal.utils import prctl

from . import system
from .network import Network
from .pace import Brake

DISK_MEGABYTES = 24
MOST_LENT_RUNS = 12
DUMP_STACKS = signal.SIGRTMIN + 1
"""Makes a process write its threads' stacks to its standard error."""
_STEP = re.compile(r"step (\d+)/\d+  ((?:loss|reward) \S+  )?.*  (sent .*  received \S+ \w+)")
_SHARE = re.compile(r"([\w-]+-[a-z2-7]{8}) \d+%")


@dataclass(frozen=True)
class Step:
    """A progress line. Members that train together print the same loss and traffic.

    Reports do not wait for a spare's traffic, so with one they print the same loss and the same `workers`.
    """

    number: int
    loss: str | None
    traffic: str
    workers: tuple[str, ...]

    def is_shared_with(self, other: Step) -> bool:
        has_same_workers = len(self.workers) > 1 and self.workers == other.workers
        is_same_step = self.number == other.number and self.loss == other.loss
        return is_same_step and (self.traffic == other.traffic or has_same_workers)


class Command:
    """A running or ended command, and its screen: standard output and standard error, as a user sees them."""

    def __init__(self, machine: Machine, words: Sequence[str], screen: Path, brake: Brake | None) -> None:
        self.machine = machine
        self.words = list(words)
        self.screen = screen
        self.lines: list[str] = []
        self.steps: list[Step] = []
        self.status: int | None = None
        self.began = time.monotonic()
        screen.write_text(f"$ {self.text}\n")
        self._offset = screen.stat().st_size
        sys.stdout.flush()
        self.pid = os.fork()
        if self.pid == 0:
            _become(machine, self.words, screen, brake)

    @property
    def text(self) -> str:
        return shlex.join(["shoal", *self.words])

    def __str__(self) -> str:
        return f"`shoal {self.words[0]}` of {self.machine.name} ({self.screen.name})"

    def poll(self) -> None:
        """Note whether it has ended, and read its new lines."""
        if self.status is not None:
            return
        pid, status = os.waitpid(self.pid, os.WNOHANG)
        if pid:
            self.status = os.waitstatus_to_exitcode(status)
        if self.screen.stat().st_size == self._offset:
            return
        with self.screen.open("rb") as file:
            file.seek(self._offset)
            content = file.read()
        if self.status is None:
            content = content[: content.rfind(b"\n") + 1]
        self._offset += len(content)
        for line in content.decode(errors="replace").splitlines():
            self.lines.append(line)
            if match := _STEP.match(line):
                self.steps.append(Step(int(match[1]), match[2], match[3], tuple(_SHARE.findall(line))))

    def last(self, pattern: str) -> str | None:
        """The first group of the last line that matches."""
        matches = (re.search(pattern, line) for line in reversed(self.lines))
        return next((match[1] for match in matches if match), None)

    @property
    def folder(self) -> Path | None:
        """The run folder that it has opened."""
        name = self.last(r"^run in (.+?): ")
        return None if name is None else (self.machine.work / name).resolve()

    @property
    def invitation(self) -> str | None:
        return self.last(r"^\s*shoal join (shoal1\w+)$")

    @property
    def next_commands(self) -> list[list[str]]:
        """The commands under "next" in its last summary, without the word ``shoal``."""
        commands = list[list[str]]()
        for line in self.lines:
            if line.startswith("next "):
                commands.clear()
            if line.startswith("next ") or (commands and line.startswith(" ")):
                words = shlex.split(line.removeprefix("next"), comments=True)
                commands += [words[1:]] if words[:1] == ["shoal"] else []
        return commands

    def press_ctrl_c(self) -> None:
        if self.status is None:
            os.killpg(self.pid, signal.SIGINT)

    def signal_all(self, number: int) -> None:
        """To the command and all that it has started."""
        if self.status is None:
            system.signal_all([self.pid, *system.descendants(self.pid)], number)


class Machine:
    """One core, a host name, and a small disk with a home: keys, caches and the working folder."""

    def __init__(self, name: str, home: Path, network: Network) -> None:
        self.network = network
        self.name = name
        self.home = home
        self.work = home / "work"
        self.cache = home / ".cache"
        self._ballast = home / "ballast"
        self.is_full = False
        system.mount_disk(home, DISK_MEGABYTES)
        self.work.mkdir()

    def fill(self) -> None:
        self.is_full = True
        if os.statvfs(self.home).f_bavail:
            system.fill_disk(self._ballast)

    def free(self) -> None:
        self.is_full = False
        self._ballast.unlink(missing_ok=True)


def _become(machine: Machine, words: list[str], screen: Path, brake: Brake | None) -> NoReturn:
    """Be ``shoal WORDS`` in a terminal of `machine`."""
    status = 1
    try:
        os.setsid()
        prctl.end_with_parent()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        output = os.open(screen, os.O_WRONLY | os.O_APPEND)
        os.dup2(output, 1)
        os.dup2(output, 2)
        sys.stdout.reconfigure(line_buffering=True)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        faulthandler.register(DUMP_STACKS)
        _enter(machine)
        if brake is not None and words[0] == "lend":
            lenders.fork_launchers(MOST_LENT_RUNS, brake.apply)
        elif brake is not None:
            brake.apply()
        sys.argv = ["shoal", *words]
        main()
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def _enter(machine: Machine) -> None:
    machine.network.enter(machine.name)
    os.chdir(machine.work)
    system.set_host_name(machine.name)
    for name in [name for name in os.environ if name.startswith("XDG_")]:
        del os.environ[name]
    os.environ["HOME"] = str(machine.home)
    os.sched_getaffinity = lambda pid: {0}  # one thread per worker, on whichever core is free
    resources.MEASURE_S = 0.01  # a member's speed is that of its brake, so a longer benchmark would only cost time
    ForkServer.start = _start_server


def _start_server(*_: object) -> ForkServer:
    """`ForkServer.start` for a process in which torch is already imported, but has started no thread."""
    return ForkServer.begin()
