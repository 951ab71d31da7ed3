"""The process that the user starts: it shows the ranks' output, forwards signals and returns one exit status.

It reads neither data nor weights. However it ends, its channels close, which ends the ranks and the submitter.
"""

from __future__ import annotations

import importlib.util
import os
import queue
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal.errors import PeerError, ShoalError, UserError
from shoal.processes.managers.protocol import START_SECONDS, Assignment, Channel, Encrypted, ManagerRequest
from shoal.utils import prctl
from shoal.utils.installation import install_command
from shoal.utils.signals import StopSignals
from shoal.utils.text import plural
from shoal.worlds.launch_secret import new_secret

if TYPE_CHECKING:
    from shoal.job import Job

LIBRARIES = {"spark": "pyspark", "ray": "ray"}
FAILURE_SECONDS = 30.0
"""How long after ``run.peer_deadline`` the other ranks have to report a failure and exit."""
EXIT_SECONDS = 15.0
"""How long the manager has for each phase of its shutdown."""
NOTE_SECONDS = 15.0
_TICK = 0.05
_SUBMITTER = -1
"""In place of a rank, the source of the submitter's messages."""


def launch(
    request: ManagerRequest,
    arguments: Sequence[str],
    *,
    job: Job,
    job_file: Path,
    runs: Path,
    note: Callable[[str], None],
) -> int:
    """Run ``shoal ARGUMENTS`` as the ranks of one run, and return its exit status.

    Args:
        note: shows progress until the ranks start.

    Raises:
        UserError: the manager is not installed or refuses the request, or a node does not share `runs` and `job_file`.
        ShoalError: the manager failed or did not place the tasks in time. Its log is then kept in `runs`.
    """
    name = request.manager
    if importlib.util.find_spec(LIBRARIES[name]) is None:
        raise UserError(f"{name} needs the {LIBRARIES[name]} library", key="--on", hint=install_command(name))
    with StopSignals() as signals, tempfile.TemporaryDirectory(prefix="shoal-") as scratch, _marker(runs) as marker:
        log = Path(scratch, f"{name}.log")
        try:
            with _submitter(log) as submitter, closing(Driver(request, submitter, signals, note)) as driver:
                driver.place(arguments, shared=[job_file.absolute(), marker])
                return driver.supervise(job)
        except _Interrupted:
            return 128 + (signals.first or signal.SIGINT)
        except _ManagerFailed as error:
            raise ShoalError(f"{name}: {error}; its log is in {shutil.copy(log, runs)}") from None


def exit_status(statuses: Mapping[int, int], *, tolerant: bool) -> int:
    """A run's exit status from those of its ranks: that of a root cause, not of the ranks that lost a peer.

    Args:
        statuses: negative for a rank that was killed.
        tolerant: the run continues without failed ranks.
    """
    failed = [status for _, status in sorted(statuses.items()) if status]
    if not failed or (tolerant and 0 in statuses.values()):
        return 0
    return next((status for status in failed if 0 < status != PeerError.exit_status), PeerError.exit_status)


class _Interrupted(Exception):
    """A signal ends the launch without waiting for the ranks."""


class _ManagerFailed(Exception):
    """The manager did not run the tasks."""


class Driver:
    """Handles the messages of the submitter and of all tasks, in one thread."""

    def __init__(
        self, request: ManagerRequest, submitter: Channel, signals: StopSignals, note: Callable[[str], None]
    ) -> None:
        self._request = request
        self._submitter = submitter
        self._signals = signals
        self._note = note
        self._inbox = queue.Queue[tuple[int, dict[str, Any]]](maxsize=1000)
        self._tasks: dict[int, Channel] = {}
        self._nodes: dict[int, str] = {}
        self._key = new_secret()
        self._stack = ExitStack()
        self._placed = False
        self._finished = False
        _in_background(self._collect, _SUBMITTER, submitter)

    def place(self, arguments: Sequence[str], *, shared: Sequence[Path]) -> None:
        """Connect to the cluster, wait until every task runs on a node that sees `shared`, and start the ranks."""
        name = self._request.manager
        workers = self._request.workers
        self._submitter.send(**asdict(self._request))
        session = self._expect(f"starting {name}", hint="is the cluster's address correct?")
        assignment = Assignment(
            manager=name,
            host=session["host"],
            port=self._listen(session["host"]),
            key=self._key,
            arguments=list(arguments),
            folder=os.getcwd(),
            shared=[str(path) for path in shared],
        )
        self._submitter.send(**asdict(assignment))
        activity = f"waiting for {session['description']} to place {plural(workers, 'worker')}"
        self._note(activity)
        while len(self._nodes) < workers:
            task = self._expect(activity, hint="does the cluster have enough free cores and GPUs for all at once?")
            if task["missing"]:
                path = task["missing"] if task["missing"] != str(shared[-1]) else str(shared[-1].parent)
                hint = "keep the job and --runs on a disk that all nodes mount at the same path"
                raise UserError(f"node {task['node']} does not share this path", file=path, hint=hint)
            self._nodes[task["rank"]] = task["node"]
        self._placed = True
        secret = new_secret()  # unlike the key, it does not pass through the manager
        for channel in self._tasks.values():
            channel.send(secret=secret)

    def supervise(self, job: Job) -> int:
        """Show the ranks' output until all have exited, and return the run's exit status."""
        statuses: dict[int, int] = {}
        tolerant = job.run.on_failure == "continue"
        deadline = float("inf")
        stopping = False
        while (running := self._nodes.keys() - statuses.keys()) and time.monotonic() < deadline:
            if self._signals.insisted:
                raise _Interrupted
            if self._signals.first is not None and not stopping:
                stopping = True
                deadline = time.monotonic() + job.run.stop_grace + FAILURE_SECONDS
                _show("stderr", "stopping; press Ctrl-C again to stop at once\n")
                for rank in running:
                    self._tasks[rank].send(signal=signal.Signals(self._signals.first).name)
            rank, message = self._next()
            if rank not in running or message is None:
                continue
            if "text" in message:
                _show(message["stream"], message["text"])
                if stopping:  # ranks that are still at work say so
                    deadline = time.monotonic() + job.run.stop_grace + FAILURE_SECONDS
                continue
            status = message.get("status", -signal.SIGKILL)
            statuses[rank] = status
            if status < 0 and not stopping:
                how = f"was killed by signal {-status}" if message else "was lost"
                _show("stderr", f"shoal: rank {rank} on {self._nodes[rank]} {how}\n")
            if status and not (tolerant or stopping):
                deadline = min(deadline, time.monotonic() + job.run.peer_deadline + FAILURE_SECONDS)
        if running:
            _show("stderr", f"shoal: killing the ranks that did not stop: {', '.join(map(str, sorted(running)))}\n")
        if self._signals.first is not None:
            return 128 + self._signals.first
        return exit_status(statuses, tolerant=tolerant)

    def close(self) -> None:
        """End the tasks, and let the manager see them end, so that they remove their temporary files."""
        self._stack.close()
        for channel in list(self._tasks.values()):
            channel.close()
        deadline = time.monotonic() + EXIT_SECONDS
        while self._placed and not self._finished and time.monotonic() < deadline:
            self._next()

    def _next(self) -> tuple[int, dict[str, Any] | None]:
        """The next message and its source: empty if the source has closed, None if there is none yet."""
        try:
            source, message = self._inbox.get(timeout=_TICK)
        except queue.Empty:
            return _SUBMITTER, None
        self._finished |= source == _SUBMITTER and "host" not in message
        return source, message

    def _expect(self, activity: str, *, hint: str) -> dict[str, Any]:
        """The next message before the ranks start."""
        began = time.monotonic()
        notes = 0
        while (waited := time.monotonic() - began) < START_SECONDS:
            if self._signals.asked:
                raise _Interrupted
            if waited > (notes + 1) * NOTE_SECONDS:
                notes += 1
                self._note(f"{activity} ({waited:.0f} s)")
            _, message = self._next()
            if message is None:
                continue
            if "refusal" in message:
                raise UserError(message["refusal"])
            if self._finished or not message:
                raise _ManagerFailed(message.get("failure", "a process ended before the run started"))
            return message
        raise _ManagerFailed(f"still {activity} after {START_SECONDS:g} s; {hint}")

    def _listen(self, host: str) -> int:
        """Accept tasks at `host`, and return the port."""
        try:
            family, *_, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
            server = self._stack.enter_context(socket.create_server(address, family=family))
        except OSError as error:
            raise _ManagerFailed(f"cannot listen on {host}, its address for this machine: {error}") from None
        _in_background(self._accept, server)
        return server.getsockname()[1]

    def _accept(self, server: socket.socket) -> None:
        with suppress(OSError):
            while True:
                _in_background(self._admit, server.accept()[0])

    def _admit(self, connection: socket.socket) -> None:
        try:
            channel = Channel(connection, Encrypted(connection, self._key, is_server=True))
        except OSError:  # not a task of this run
            return connection.close()
        greeting = channel.receive()
        if not greeting or self._tasks.setdefault(greeting["rank"], channel) is not channel:  # Spark may retry a stage
            return channel.close()
        self._inbox.put((greeting["rank"], greeting))
        return self._collect(greeting["rank"], channel)

    def _collect(self, source: int, channel: Channel) -> None:
        for message in channel:
            self._inbox.put((source, message))
        self._inbox.put((source, {}))


def _in_background(function: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


def _show(stream: str, text: str) -> None:
    with suppress(OSError):  # a closed pipe or terminal must not cost the checkpoint
        print(text, end="", file=sys.stdout if stream == "stdout" else sys.stderr, flush=True)


@contextmanager
def _marker(runs: Path) -> Iterator[Path]:
    """A new file in `runs`, which only nodes that share the folder can see."""
    marker = runs.absolute() / f".launch-{secrets.token_hex(8)}"
    existed = runs.exists()
    try:
        runs.mkdir(parents=True, exist_ok=True)
        marker.touch()
    except OSError as error:
        problem = f"cannot write here: {error.strerror}"
        raise UserError(problem, file=str(runs), key="--runs", hint="name another folder") from error
    try:
        yield marker
    finally:
        with suppress(OSError):
            marker.unlink()
            if not existed:
                runs.rmdir()  # only if it is empty


@contextmanager
def _submitter(log: Path) -> Iterator[Channel]:
    """Start the submitter. On exit, wait until it and everything that it has started have ended."""
    driver_end, submitter_end = socket.socketpair()
    prctl.adopt_orphans()
    with submitter_end, log.open("wb") as output:
        process = subprocess.Popen(
            [
                sys.executable,
                "-u",
                "-P",
                "-m",
                f"{__package__}.submitter",
                str(submitter_end.fileno()),
                str(log.parent),
            ],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            pass_fds=[submitter_end.fileno()],
            start_new_session=True,
        )
    try:
        with closing(Channel(driver_end)) as channel:
            yield channel
        with suppress(subprocess.TimeoutExpired):  # after an error it may still be connecting, and would not notice
            process.wait(EXIT_SECONDS)
    finally:
        for number in (signal.SIGTERM, signal.SIGKILL):
            with suppress(OSError):
                os.killpg(process.pid, number)
            _reap_children()


def _reap_children() -> None:
    deadline = time.monotonic() + EXIT_SECONDS
    with suppress(ChildProcessError):
        while time.monotonic() < deadline:
            if os.waitpid(-1, os.WNOHANG)[0] == 0:
                time.sleep(_TICK)
