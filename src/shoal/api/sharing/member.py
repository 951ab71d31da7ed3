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
from shoal.runtime.scripts import channel, jobs, terms
from shoal.runtime.scripts.channel import Answer, Order
from shoal.utils import toml

INVITATION = "SHOAL_INVITATION"
UNREACHABLE = 'other networks cannot reach this machine; for friends elsewhere, pass relays="public" to shoal.share'
POLL_S = 0.1
LEAVING_S = 30.0
"""The time that the launcher may take to leave its run before it is killed."""
RESOURCES = ResourceOptions(workers=1, threads=1, device="cpu")


@dataclass(frozen=True, slots=True, kw_only=True)
class ShareOptions:
    """The arguments of `shoal.share` that concern the run. Without an `invitation`, the script is its host."""

    invitation: str | None
    placement: Elastic


class LauncherProcess:
    """The launcher in a child process, and the script's connection to its worker. `resumes` and the errors are as for
    `ScriptFolder`."""

    def __init__(
        self,
        options: ShareOptions,
        weights: TrainableWeights,
        own: terms.Terms,
        *,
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
        self._scratch = Path(tempfile.mkdtemp(prefix="shoal-script-"))
        self.vectors = channel.vectors_in(self._scratch / "vectors", weights.size, create=True)
        weights.store(self.vectors.result)
        self._key = secrets.token_hex()
        self._listener = Listener(authkey=self._key.encode())
        self._connection: Connection | None = None
        self._is_closed = False
        if self.is_host and not job_file.exists():  # a resumed run keeps its job
            tables = jobs.tables(
                size=weights.size, is_adapter=weights.is_adapter, terms=encoded, seed=seed, steps=steps, batch=batch
            )
            job_file.write_text(toml.dumps(tables), encoding="utf-8")
        source = JobSource(path=job_file) if self.is_host else JoinSource(invitation=options.invitation, script=encoded)
        spec = LaunchSpec(
            source=source,
            placement=options.placement,
            resources=RESOURCES,
            resume=self.is_host and runs.is_dir(),
            runs=runs,
        )
        address = json.dumps([self._listener.address, self._key, os.fspath(self._scratch / "vectors")])
        environment = {**self.home.environment, channel.ADDRESS: address}
        self._session = OwnSession(spec, shows_steps=False, environment=environment)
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
        return self._session.error()

    def order(self, *, waits: bool) -> Order | None:
        """The worker's next order. If the script `waits`, it is None only when the launcher has ended; the launcher's
        own deadlines bound that wait."""
        while True:
            if (order := self._received(POLL_S if waits else 0.0)) is not None:
                if order.members > 1:
                    self.home.note_visit()
                return order
            if not waits or self.has_ended:
                return None

    def answer(self, answer: Answer) -> None:
        assert self._connection is not None
        with suppress(OSError):  # the worker has ended
            channel.send(self._connection, answer)

    def result(self) -> tuple[int, Tensor] | None:
        """The steps and the weights of the run's last checkpoint, once it `has_ended`; None if it has none."""
        from shoal.runtime.export.export import export, newest
        from shoal.runtime.preparation.prepare import read
        from shoal.runtime.worker import RunFolder

        if self._session.folder is None:
            return None
        folder = RunFolder(self._session.folder)
        try:
            saved = newest(folder.checkpoints, None)
            exported = export(read(folder).job, saved, self._scratch / "model")
        except ShoalError:
            return None
        return saved.step, load_file(exported.path)["weights"]

    def end_run(self) -> None:
        """Ask all members to stop after their current step."""
        from shoal.runtime.roster.credentials import NetworkFolder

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
                Client(self._listener.address).close()
            for thread in self._threads:
                thread.join(LEAVING_S)
            self._listener.close()
            shutil.rmtree(self._scratch, ignore_errors=True)
            self.home.close(is_finished=is_finished)

    def _received(self, within: float) -> Order | None:
        connection = self._connection
        with suppress(OSError, EOFError):
            if connection is not None:
                return Order(**json.loads(connection.recv_bytes())) if connection.poll(within) else None
        time.sleep(within)
        return None

    def _accept(self) -> None:
        while not self._is_closed:
            with suppress(OSError, AuthenticationError, EOFError):
                self._connection = self._listener.accept()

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
