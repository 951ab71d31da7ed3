"""A member's machine: a home folder with a fresh clone, and a shell that keeps what it has sourced."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

DEADLINE_S = 3600.0
NOT_INHERITED = ("PYTHON", "XDG_", "SHOAL_", "HF_HOME", "HF_HUB_CACHE", "VIRTUAL_ENV", "MAKE", "MFLAGS", "OMP_")
"""Prefixes of the variables that a newcomer's shell would not have."""


class WalkError(Exception):
    """A command has not done what the README says."""


@dataclass(frozen=True, slots=True)
class Running:
    """A command, and the file that receives all of its output."""

    line: str
    process: subprocess.Popen[bytes]
    screen: Path

    def finish(self) -> str:
        """Wait for success, and return the output."""
        try:
            status = self.process.wait(DEADLINE_S)
        except subprocess.TimeoutExpired:
            raise WalkError(f"`{self.line}` has not ended; see {self.screen}") from None
        if status:
            raise WalkError(f"`{self.line}` exited with {status}; see {self.screen}")
        return self.screen.read_text(encoding="utf-8")

    def wait_for(self, pattern: str) -> str:
        """The first group of `pattern`, once the command has printed it."""
        deadline = time.monotonic() + DEADLINE_S
        while time.monotonic() < deadline:
            has_ended = self.process.poll() is not None
            if found := re.search(pattern, self.screen.read_text(encoding="utf-8", errors="replace")):
                return found[1]
            if has_ended:
                break
            time.sleep(0.5)
        raise WalkError(f"`{self.line}` has not printed {pattern!r}; see {self.screen}")

    def kill(self) -> None:
        if self.process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Home:
    """Clones the last commit of `repository` into a new `folder`."""

    def __init__(self, folder: Path, repository: Path) -> None:
        self.folder = folder
        self.clone = folder / "shoal"
        self.sourced: list[str] = []
        self.started: list[Running] = []
        subprocess.run(["git", "clone", "--quiet", "--depth", "1", repository.as_uri(), self.clone], check=True)

    def start(self, line: str, *, prefix: Sequence[str] = (), variables: Mapping[str, str] | None = None) -> Running:
        """Type `line` in the clone. `prefix` is a program that runs the shell."""
        shell = ["bash", "-e", "-c", "\n".join([*self.sourced, line])]
        if variables:
            shell = ["env", *(f"{name}={value}" for name, value in variables.items()), *shell]
        screen = self.folder / f"screen-{len(self.started) + 1:02d}.txt"
        screen.write_text(f"$ {line}\n", encoding="utf-8")
        with screen.open("ab") as output:
            process = subprocess.Popen(
                [*prefix, *shell],
                cwd=self.clone,
                env=self._environment(),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self.started.append(Running(line, process, screen))
        if line.startswith("source "):
            self.sourced.append(line)
        return self.started[-1]

    def _environment(self) -> dict[str, str]:
        """This process's own, without any virtual environment on the PATH."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(NOT_INHERITED)}
        folders = [each for each in os.get_exec_path() if not (Path(each).parent / "pyvenv.cfg").exists()]
        return inherited | {"HOME": str(self.folder), "PATH": os.pathsep.join(folders)}
