"""The launcher's side of a tracker."""

from __future__ import annotations

import importlib.util
import queue
import subprocess
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import IO, Any

from shoal.errors import UserError
from shoal.runtime.worker import RunFolder
from shoal.utils import system
from shoal.utils.imports import module_command
from shoal.utils.installation import install_command
from shoal.utils.text import printable, to_json

CLOSE_S = 30.0
"""The time that the library gets after the run to send what is left."""
BACKLOG = 10_000
"""Lines that may wait for it. Further ones are dropped."""


def check_installed(name: str) -> None:
    """Raise `UserError` unless the tracker's library is there."""
    if importlib.util.find_spec(name) is None:
        hint = f"{install_command(name)}, or leave it out"
        raise UserError("its library is not installed", key="run.tracker", value=name, hint=hint)


class Tracker:
    """A context in which the tracker `name` records the run in `folder`.

    Args:
        project: groups the runs of a job.
        tell: shows a line to the user; it is called from another thread.
    """

    def __init__(
        self, name: str, folder: RunFolder, project: str, settings: Mapping[str, Any], tell: Callable[[str], None]
    ) -> None:
        self._name = name
        self._folder = folder
        self._tell = tell
        self._log = folder.root / "logs" / "tracker.log"
        self._lines = queue.Queue[str | None]()
        self._lines.put(to_json({"project": project, "settings": settings}))
        self._process: subprocess.Popen[bytes] | None = None
        self._threads = list[threading.Thread]()

    def __enter__(self) -> Tracker:
        command = module_command("shoal.analysis.trackers.process", self._name, str(self._folder.root))
        try:
            self._log.parent.mkdir(exist_ok=True)
            with self._log.open("ab") as log:
                process = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, **system.own_group()
                )
        except OSError as error:
            self._tell(f"{self._name} could not be started ({error.strerror}); training goes on without it")
            return self
        self._process = process
        for target, pipe in ((self._feed, process.stdin), (self._relay, process.stdout)):
            self._threads.append(threading.Thread(target=target, args=(pipe,), name="tracker", daemon=True))
            self._threads[-1].start()
        return self

    def log(self, step: int, metrics: Mapping[str, float]) -> None:
        if self._lines.qsize() < BACKLOG:
            self._lines.put(to_json({"step": step, "metrics": metrics}))

    def end(self, exit_status: int) -> None:
        """Without this call, the run counts as failed."""
        self._lines.put(to_json({"exit_status": exit_status}))

    def __exit__(self, *error: object) -> None:
        process = self._process
        if process is None:
            return
        self._lines.put(None)
        try:
            process.wait(CLOSE_S)
        except subprocess.TimeoutExpired:
            self._tell(f"{self._name} did not finish within {CLOSE_S:g} s, so it may lack metrics; see {self._log}")
        finally:
            system.kill_group(process.pid)  # with any service that the library has started
            process.wait()
        for thread in self._threads:
            thread.join(1.0)

    def _feed(self, pipe: IO[bytes]) -> None:
        with suppress(OSError), pipe:
            while (line := self._lines.get()) is not None:
                pipe.write(f"{line}\n".encode())
                pipe.flush()

    def _relay(self, pipe: IO[bytes]) -> None:
        assert self._process is not None
        with pipe:
            for line in pipe:
                self._tell(f"{self._name}: {printable(line.decode(errors='replace').strip())}")
        if self._process.wait() not in (0, system.KILLED):
            self._tell(f"{self._name} has failed, which does not affect training; see {self._log}")
