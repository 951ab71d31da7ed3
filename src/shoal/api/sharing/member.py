"""The child process through which a script is a member of a run, and the files that it needs."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import tempfile
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import AuthenticationError
from multiprocessing.connection import Client, Connection, Listener
from pathlib import Path

from safetensors.torch import load_file
from torch import Tensor

from shoal.api.sessions import OwnSession
from shoal.api.sharing.home import ScriptFolder
from shoal.api.sharing.notes import say
from shoal.api.sharing.weights import TrainableWeights
from shoal.errors import ShoalError
from shoal.launcher.spec import Elastic, JobSource, JoinSource, LaunchSpec, ResourceOptions
from shoal.shared_scripts import channel, jobs, terms
from shoal.shared_scripts.channel import ChannelFolder
from shoal.shared_scripts.messages import Answer, Greeting, Order
from shoal.utils import toml
from shoal.utils.files import write_whole

INVITATION = "SHOAL_INVITATION"
UNREACHABLE = 'other networks cannot reach this machine; for friends elsewhere, pass relays="public" to shoal.share'
POLL_S = 0.1
LEAVING_S = 30.0
"""The time that the launcher may take to leave its run before it is killed."""
SILENCE_S = 1800.0
"""A script gives its launcher up after waiting so long without a sign of life. It exceeds the run's own deadlines."""
RESOURCES = ResourceOptions(workers=1, threads=1, device="cpu")


@dataclass(frozen=True, slots=True, kw_only=True)
class ShareOptions:
    """The arguments of `shoal.share` that concern the run. Without an `invitation`, the script is its host."""

    invitation: str | None
    placement: Elastic


class LauncherProcess:
    """The launcher in a child process, and the script's `WorkerLink`. `resumes` and the errors are as for
    `ScriptFolder`."""

    def __init__(
        self,
        options: ShareOptions,
        weights: TrainableWeights,
        own: terms.Terms,
        *,
        is_adaptive: bool,
        steps: int,
        batch: int,
        seed: int,
        resumes: bool,
    ) -> None:
        self.is_host = options.invitation is None
        encoded = terms.encode(own)
        self.home = ScriptFolder(options.invitation, encoded, resumes=resumes)
        job_file = self.home.folder / "job.toml"
        runs = self.home.folder / "runs"
        self._folder = ChannelFolder(Path(tempfile.mkdtemp(prefix="shoal-script-")))
        self.vectors = self._folder.vectors(weights.size, create=True)
        self._key = secrets.token_hex()
        self._listener = Listener(authkey=self._key.encode())
        self._address = self._listener.address
        self._connection: Connection | None = None
        self._is_closed = False
        self._is_disconnected = False
        self._has_report = False
        self._signs: object = None
        self._silent_s = 0.0
        self._failure: ShoalError | None = None
        if self.is_host and not job_file.exists():  # a resumed run keeps its job
            tables = jobs.tables(
                size=weights.size,
                is_adapter=weights.is_adapter,
                terms=encoded,
                seed=seed,
                is_adaptive=is_adaptive,
                steps=steps,
                batch=batch,
            )
            job_file.write_text(toml.dumps(tables), encoding="utf-8")
        source = JobSource(path=job_file) if self.is_host else JoinSource(invitation=options.invitation, script=encoded)
        self._spec = LaunchSpec(
            source=source,
            placement=options.placement,
            resources=RESOURCES,
            resume=self.is_host and runs.is_dir(),
            runs=runs,
        )

    def start(self, greeting: Greeting) -> None:
        """Start the launcher, once `Vectors.result` holds the script's weights."""
        self._folder.begin(greeting)
        address = json.dumps([self._address, self._key, os.fspath(self._folder.root)])
        environment = {**self.home.environment, channel.ADDRESS: address}
        self._session = OwnSession(self._spec, shows_steps=False, environment=environment)
        self._threads = [
            threading.Thread(target=each, name="shoal", daemon=True) for each in (self._accept, self._show)
        ]
        for thread in self._threads:
            thread.start()

    @property
    def is_connected(self) -> bool:
        return self._connection is not None

    @property
    def has_ended(self) -> bool:
        return self._session.has_ended()

    def error(self) -> ShoalError | None:
        """The launcher's error, if any, once it `has_ended`."""
        return self._failure or self._session.error()

    def now(self) -> float:
        return time.perf_counter()

    def receive(self) -> Order | None:
        """The worker's next order, if it has arrived."""
        connection = self._connection
        try:
            if connection is None or self._is_disconnected or not connection.poll():
                return None
            order = Order(**json.loads(connection.recv_bytes()))
        except OSError, EOFError:
            self._is_disconnected = True
            return None
        if order.members > 1:
            self.home.note_visit()
        return order

    def send(self, answer: Answer, report: bytes = b"") -> None:
        assert self._connection is not None
        with suppress(OSError):  # the disk is full
            if self._has_report:
                self._folder.own_report.unlink(missing_ok=True)
            self._has_report = bool(report)
            if report:
                write_whole(self._folder.own_report, report)
        with suppress(OSError):  # the worker has ended
            channel.send(self._connection, answer)

    def reports(self, step: int) -> dict[str, bytes]:
        """Other member → its report of `step`, as far as they have arrived."""
        return self._folder.reports(step)

    def wait(self) -> None:
        """Wait briefly for an order. A launcher that has shown no sign of life for too long is killed."""
        began = time.monotonic()
        if self._connection is None or self._is_disconnected:
            time.sleep(POLL_S)
        else:
            with suppress(OSError, EOFError):
                self._connection.poll(POLL_S)
        signs = self._signs_of_life()
        waited_s = min(time.monotonic() - began, 10 * POLL_S)  # the machine may have been suspended
        self._silent_s = self._silent_s + waited_s if signs == self._signs else 0.0
        self._signs = signs
        if self._silent_s > self._allowed_silence_s() and not self.has_ended:
            self._failure = ShoalError(f"Shoal's process has not answered for {self._silent_s / 60:.0f} minutes")
            self._session.kill()

    def _signs_of_life(self) -> object:
        return self._folder.last_beat(), len(self._session.reports), self._session.status

    def _allowed_silence_s(self) -> float:
        """A friend may be keeping the result for its host."""
        return SILENCE_S + sum(report.get("keep_s", 0.0) for report in self._session.reports[-1:])

    def result(self) -> tuple[int, Tensor] | None:
        """The steps and the weights of the run's last checkpoint, once it `has_ended`; None if it has none."""
        from shoal.export.export import export, newest
        from shoal.preparation.prepare import read
        from shoal.runtime.worker import RunFolder

        if self._session.folder is None:
            return None
        folder = RunFolder(self._session.folder)
        try:
            saved = newest(folder.checkpoints, None)
            exported = export(read(folder).job, saved, self._folder.root / "model")
            return saved.step, load_file(exported.path)["weights"]
        except ShoalError, OSError:
            return None

    def end_run(self) -> None:
        """Ask all members to stop after their current step."""
        from shoal.roster.credentials import NetworkFolder

        if self._session.folder is not None:
            NetworkFolder(self._session.folder).request_ending()

    def close(self, *, is_finished: bool) -> None:
        """Leave the run."""
        if self._is_closed:
            return
        self._is_closed = True
        try:
            self._session.request_stop()
            if self._connection is not None:
                self._connection.close()
            deadline = time.monotonic() + LEAVING_S
            while self.is_connected and not self.has_ended and time.monotonic() < deadline:
                time.sleep(POLL_S)
        finally:
            if not self.has_ended:
                self._session.kill()
            with suppress(OSError, AuthenticationError, EOFError):  # wakes the thread that accepts
                Client(self._address).close()
            for thread in self._threads:
                thread.join(LEAVING_S)
            shutil.rmtree(self._folder.root, ignore_errors=True)
            self.home.close(is_finished=is_finished)

    def _accept(self) -> None:
        """Accept one worker. A second could not know what the first has ordered, so it is refused and fails."""
        while not self._is_closed and self._connection is None:
            with suppress(OSError, AuthenticationError, EOFError):
                self._connection = self._listener.accept()
        self._listener.close()

    def _show(self) -> None:
        """Print the invitation and the run's notes, also while the script is busy."""
        shown = 0
        has_invited = False
        while not self._is_closed:
            reports = self._session.reports[shown:]
            shown += len(reports)
            self._session.text.clear()
            for report in reports:
                if report["kind"] == "invitation":
                    setting = f"{INVITATION}={report['invitation']}"
                    say(f"friends join by running this script with\n\n  {setting}\n")
                    if report["access"] in ("local", "ipv6") and not has_invited:
                        say(UNREACHABLE)
                    has_invited = True
                elif report["kind"] == "note":
                    say(report["text"])
            time.sleep(2 * POLL_S)
