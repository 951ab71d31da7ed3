"""One run of a lent machine: a launcher in a child process, whose exit frees the device."""

from __future__ import annotations

import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal.club.cache_space import QUOTA
from shoal.launcher import child
from shoal.launcher.spec import LaunchSpec
from shoal.utils import system
from shoal.utils.imports import module_command

KILL_S = 5.0
"""How long a launcher has after a second request to stop."""
STARTUP_STOP_S = 30.0
"""How long it has after the first, if it has no workers yet. With workers it keeps deadlines of its own."""
_LAST_MESSAGE_S = 2.0


def start_launcher(environment: Mapping[str, str], *, quiet: bool) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        module_command(child.__name__, child.STATUS if quiet else child.LINES),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
        env=environment,
        **system.own_group(),  # Ctrl-C then reaches it only from here
    )


class LentRun:
    """Carries out `spec`, with its text on standard error. The launcher saves and leaves if this process dies.

    Args:
        quota_bytes: what the cache may hold.
        on_report: called, in another thread, with each line of ``--json``. None prints the steps instead.

    Attributes:
        folder: the run's, once its workers start.
        was_ended: the host has ended the run for all members.
        error: what ended the launch; see `shoal.launcher.child.error_from`.
    """

    def __init__(self, spec: LaunchSpec, quota_bytes: int, on_report: Callable[[dict[str, Any]], None] | None) -> None:
        self.folder: Path | None = None
        self.was_ended = False
        self.error: Mapping[str, Any] | None = None
        self._on_report = on_report
        self._stopped_at = list[float]()
        environment = {**os.environ, QUOTA: str(quota_bytes), "PYTHONUNBUFFERED": "1"}
        self._process = start_launcher(environment, quiet=on_report is not None)
        self._reader = threading.Thread(target=self._read, name="lent run", daemon=True)
        self._reader.start()
        self._send(child.encode(spec))

    @property
    def is_leaving(self) -> bool:
        return bool(self._stopped_at)

    def leave(self, *, at_once: bool = False) -> None:
        """Act as Ctrl-C, or with `at_once` as two. Repeated calls have no effect."""
        while len(self._stopped_at) < (2 if at_once else 1):
            self._stopped_at.append(time.monotonic())
            self._send(b"\n")

    def poll(self) -> int | None:
        """The exit status, once the launcher has ended. One that ignores `leave` is killed."""
        if not system.has_exited(self._process):
            if self._is_overdue():
                system.kill_group(self._process.pid)
            return None
        self._reader.join(_LAST_MESSAGE_S)
        assert self._process.stdin is not None
        self._process.stdin.close()
        return self._process.wait()

    def _is_overdue(self) -> bool:
        if not self._stopped_at:
            return False
        waited_s = time.monotonic() - self._stopped_at[-1]
        if len(self._stopped_at) > 1:
            return waited_s > KILL_S
        return self.folder is None and waited_s > STARTUP_STOP_S

    def _send(self, content: bytes) -> None:
        assert self._process.stdin is not None
        with suppress(OSError):  # it has exited
            self._process.stdin.write(content)

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as pipe, open(pipe.fileno(), "rb", closefd=False) as lines:
            for line in lines:
                with suppress(ValueError, OSError):  # it was killed within a line, or nobody reads the reports
                    self._receive(json.loads(line))

    def _receive(self, message: dict[str, Any]) -> None:
        if "folder" in message:
            self.folder = Path(message["folder"])
        elif "error" in message:
            self.error = message["error"]
        elif "report" in message:
            self.was_ended = self.was_ended or bool(message["report"].get("ended_by"))
            if self._on_report is not None:
                self._on_report(message["report"])
