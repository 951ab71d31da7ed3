"""Follows a run while it is active: through its launcher if this program has started it, or else through its folder."""

from __future__ import annotations

import atexit
import codecs
import json
import os
import signal
import subprocess
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar

from shoal.api.results import read_summary
from shoal.errors import ShoalError, UserError
from shoal.launcher import child
from shoal.launcher.spec import INVITE_FOR, Elastic, JoinSource, LaunchSpec
from shoal.runtime.loop.folder import RunFolder
from shoal.utils import system
from shoal.utils.imports import module_command
from shoal.utils.units import seconds

LAST_TEXT_S = 2.0
"""How long the text of a launcher that has exited is read. One of its children may hold the pipe open."""
FORCED_EXIT_S = 10.0
"""How long a launcher has after a second request to stop."""
SUMMARY_S = 10.0
"""A launcher releases its folder before it writes the summary. After this long without one, it was killed."""
_CHUNK_BYTES = 1 << 16

Report = dict[str, Any]


class Session(ABC):
    """One period in which a run is active. Its attributes grow until `has_ended`.

    Attributes:
        text: what a command would have printed, as far as nobody has taken it.
        status: the latest position, for a progress bar.
        was_stopped: this program has asked it to stop.
    """

    is_own: ClassVar[bool] = False
    """Whether this program has started it."""

    def __init__(self) -> None:
        self.folder: Path | None = None
        self.reports: list[Report] = []
        self.text = deque[str]()
        self.status: dict[str, Any] = {}
        self.was_stopped = False

    @abstractmethod
    def has_ended(self) -> bool:
        """If it is true, all reports and text have arrived."""

    @abstractmethod
    def request_stop(self) -> None:
        """Ask the run to save a checkpoint and stop. Further requests have no effect."""

    def kill(self) -> None:  # noqa: B027 - optional
        """End the run at once, if this program has started it."""

    def error(self) -> ShoalError | None:
        """Why a launch of this program has failed."""
        return None

    def invitation(self) -> str | None:
        """A new invitation to the elastic run; None while no worker of this machine is in it."""
        from shoal.roster.credentials import NetworkFolder

        assert self.folder is not None
        network = NetworkFolder(self.folder)
        if not network.root.is_dir():
            raise UserError(
                "other machines cannot join this run", file=str(self.folder), hint="start it with host=True"
            )
        return str(network.invite(time.time() + seconds(INVITE_FOR))) if network.views() else None


class OwnSession(Session):
    """A launcher in a child process. It saves and stops when this program exits.

    Args:
        shows_steps: its text has a line for each report of a step.
        environment: further variables for it.
    """

    is_own = True

    def __init__(self, spec: LaunchSpec, *, shows_steps: bool, environment: Mapping[str, str] | None = None) -> None:
        super().__init__()
        self._is_host = isinstance(spec.placement, Elastic) and not isinstance(spec.source, JoinSource)
        self._error: ShoalError | None = None
        self._process = subprocess.Popen(
            module_command(child.__name__, child.LINES if shows_steps else child.STATUS),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
            env={
                **os.environ,
                **(environment or {}),
                "PYTHONUNBUFFERED": "1",
                "PYTHONIOENCODING": "utf-8:replace",
                "TTY_COMPATIBLE": "0",
            },
            **system.own_group(),  # an interrupt then reaches it only from here
        )
        self._ended = threading.Event()
        self._text_reader = threading.Thread(target=self._read_text, name="launcher text", daemon=True)
        self._text_reader.start()
        threading.Thread(target=self._read_messages, name="launcher", daemon=True).start()
        atexit.register(self._stop_at_exit)
        self._write(child.encode(spec))

    def has_ended(self) -> bool:
        return self._ended.is_set()

    def request_stop(self) -> None:
        if not self.was_stopped:
            self.was_stopped = True
            self._write(b"\n")

    def kill(self) -> None:
        self.request_stop()
        self._write(b"\n")
        try:
            self._ended.wait(FORCED_EXIT_S)
        finally:
            if not self.has_ended():
                system.kill_group(self._process.pid)

    def error(self) -> ShoalError | None:
        summary = next((report for report in reversed(self.reports) if report["kind"] == "summary"), None)
        status = self._process.returncode
        if self._error is not None:
            return self._error
        if summary is not None and summary["status"] == "failed" and summary["failures"]:
            cause = summary["failures"][0]
            text = f"{cause['peer']}: {cause['text']}"
            return child.error_from({"text": text, "code": cause["code"], "exit_status": summary["exit_status"]})
        if summary is not None or not status or (self.was_stopped and status == 128 + signal.SIGINT):
            return None
        return ShoalError(
            f"the launcher was killed by signal {-status}" if status < 0 else f"the launcher exited with {status}"
        )

    def invitation(self) -> str | None:
        if not self._is_host:
            return super().invitation()
        return next((report["invitation"] for report in reversed(self.reports) if report["kind"] == "invitation"), None)

    def _write(self, request: bytes) -> None:
        assert self._process.stdin is not None
        with suppress(OSError, ValueError):  # it has exited
            while request:
                request = request[self._process.stdin.write(request) :]

    def _read_text(self) -> None:
        assert self._process.stderr is not None
        decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        with self._process.stderr as pipe:
            while chunk := pipe.read(_CHUNK_BYTES):
                self.text.append(decoder.decode(chunk).replace("\r\n", "\n"))

    def _read_messages(self) -> None:
        assert self._process.stdin is not None and self._process.stdout is not None
        try:
            with self._process.stdout as pipe:
                pending = b""
                while chunk := pipe.read(_CHUNK_BYTES):
                    *lines, pending = (pending + chunk).split(b"\n")
                    for line in lines:
                        self._receive(line)
            self._process.wait()
            self._text_reader.join(LAST_TEXT_S)
        finally:
            self._process.stdin.close()
            atexit.unregister(self._stop_at_exit)
            self._ended.set()

    def _receive(self, line: bytes) -> None:
        try:
            message = json.loads(line)
        except ValueError:  # printed while Python started
            return
        match message:
            case {"report": report}:
                self.reports.append(report)
            case {"folder": folder}:
                self.folder = Path(folder)
            case {"status": status}:
                self.status = status
            case {"error": fields}:
                self._error = child.error_from(fields)
            case _:
                pass

    def _stop_at_exit(self) -> None:
        self.request_stop()
        try:
            self._ended.wait()  # the launcher has deadlines of its own
        except KeyboardInterrupt:
            self.kill()


class StoredSession(Session):
    """A run as its folder shows it, up to the end of the session that is active now. Its reports are those of
    ``metrics.jsonl``, and then the summary."""

    def __init__(self, folder: RunFolder) -> None:
        from shoal.processes.log_reader import Tail

        super().__init__()
        self.folder = folder.root
        self._run = folder
        self._metrics = Tail(folder.metrics)
        self._seen = set[tuple[str, int]]()
        self._has_ended = False

    def has_ended(self) -> bool:
        from shoal.roster.active_runs import is_going_on

        if self._has_ended:
            return True
        is_active = is_going_on(self._run.root)
        for report in self._metrics.read()[0]:
            if (key := (report["kind"], report["step"])) not in self._seen:  # a resumed run rewrites the file
                self._seen.add(key)
                self.reports.append(report)
        if is_active or _awaits_summary(self._run):
            return False
        if (summary := read_summary(self._run)) is not None:
            self.reports.append({"kind": "summary", **summary})
        self._has_ended = True
        return True

    def request_stop(self) -> None:
        from shoal.roster.active_runs import going

        if self.was_stopped or self.has_ended():
            return
        members = [member for member in going() if member.folder == self._run.root]
        if not members:
            raise UserError("another program has started this run", file=str(self._run.root), hint="stop it there")
        members[0].ask_to_leave()
        self.was_stopped = True


def _awaits_summary(folder: RunFolder) -> bool:
    with suppress(OSError, ValueError):
        logged_at = max(log.stat().st_mtime for log in (folder.root / "events").iterdir())
        is_summarised = folder.summary.exists() and folder.summary.stat().st_mtime >= logged_at
        return not is_summarised and 0 <= time.time() - logged_at < SUMMARY_S
    return False
