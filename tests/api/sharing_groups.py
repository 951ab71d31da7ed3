"""Scripts that use `shoal.share`, with separate homes, in a network that has only loopback.

They run in ``SHOAL_OTHER_PYTHON`` if that is set, as it is by ``make versions``.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
import torch

from offline import offline, unavailable

PYTHON = os.environ.get("SHOAL_OTHER_PYTHON", sys.executable)
SCRIPTS = Path(__file__).with_name("scripts")
DEADLINE_S = 240.0
SLOW_ROW_S = 0.08
"""At this pace, a run lasts until its friends have started."""


class Script:
    """One run of a script, in the home folder of its machine."""

    def __init__(self, home: Path, name: str, environment: dict[str, str]) -> None:
        self.home = home
        with (home / "out.txt").open("w") as out, (home / "errors.txt").open("w") as errors:
            command = [PYTHON, str(SCRIPTS / name)]
            self.process = subprocess.Popen(command, cwd=home, env=environment, stdout=out, stderr=errors)

    @property
    def errors(self) -> str:
        return (self.home / "errors.txt").read_text()

    def reports(self, key: str = "loss") -> dict[int, float]:
        """Step → the value of `key` that it has printed."""
        lines = (self.home / "out.txt").read_text().splitlines(keepends=True)
        reports = [json.loads(line) for line in lines if line.startswith('{"step"') and line.endswith("\n")]
        return {report["step"]: report[key] for report in reports if key in report}

    def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            assert self.process.poll() is None and time.monotonic() < deadline, self.errors
            time.sleep(0.1)

    def says(self, pattern: str, times: int = 1) -> str:
        self.until(lambda: len(re.findall(pattern, self.errors)) >= times)
        return re.findall(pattern, self.errors)[-1]

    def invitation(self) -> dict[str, str]:
        return {"SHOAL_INVITATION": self.says(r"SHOAL_INVITATION=(\S+)\n")}

    def trains_with_a_friend(self) -> None:
        self.says("2 machines train")
        count = len(self.reports())
        self.until(lambda: len(self.reports()) >= count + 3)

    def result(self) -> dict[str, torch.Tensor]:
        assert self.process.wait(DEADLINE_S) == 0, self.errors
        assert "alone from here on" not in self.errors
        return torch.load(self.home / "model.pt")

    def left_behind(self) -> list[psutil.Process]:
        """The processes of this machine that are still alive after a while."""
        processes = psutil.process_iter(["environ"])
        own = [each for each in processes if (each.info["environ"] or {}).get("SCRIPT_HOME") == str(self.home)]
        return [each for each in psutil.wait_procs(own, timeout=30)[1] if each.status() != psutil.STATUS_ZOMBIE]


class Group:
    """Starts scripts, and sets the pace of all."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.scripts: list[Script] = []
        self.variables: dict[str, object] = {}
        self.pace(SLOW_ROW_S)

    def start(self, machine: str, script: str = "plain_loop.py", **variables: object) -> Script:
        home = self._folder / machine
        self.scripts.append(Script(home, script, self.environment(home, **variables)))
        return self.scripts[-1]

    def environment(self, home: Path, **variables: object) -> dict[str, str]:
        """That of a machine, whose `home` is created."""
        home.mkdir(exist_ok=True)
        folders = {f"XDG_{kind}_HOME": home / kind.lower() for kind in ("CONFIG", "CACHE", "STATE")}
        given = {**folders, "SCRIPT_HOME": home, "ROW_S": self._folder / "row_s", **self.variables, **variables}
        return os.environ | {key: str(value) for key, value in given.items()}

    def pace(self, row_s: float) -> None:
        (self._folder / "row_s.new").write_text(str(row_s))
        (self._folder / "row_s.new").replace(self._folder / "row_s")


@pytest.fixture
def group(tmp_path: Path) -> Iterator[Group]:
    with started_group(tmp_path) as started:
        yield started


@contextmanager
def started_group(folder: Path) -> Iterator[Group]:
    """A group in a network of its own, whose scripts end with the context."""
    with offline() as inside:
        if not inside:
            unavailable("needs a network namespace of its own")
        group = Group(folder)
        try:
            yield group
        finally:
            for script in group.scripts:
                script.process.kill()
                script.process.wait()
            left = [process for script in group.scripts for process in script.left_behind()]
            for process in left:
                process.kill()
        assert not left


def assert_equal(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> None:
    torch.testing.assert_close(one, other, rtol=0, atol=0)
