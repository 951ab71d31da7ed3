"""Starts, supervises and always cleans up one worker process per device on this machine.

The launcher hosts the rendezvous store on a free loopback port. Each worker has a pipe for its reports, a pipe whose
closing signals the launcher's exit, and a log for its output. After the first failure the other workers get a grace
period to detect it, name the peer and the step, and exit; the rest are then killed. A signal to the launcher is
forwarded to all workers, which agree on a step, save one checkpoint and exit.
"""

from __future__ import annotations

import math
import os
import queue
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, BinaryIO

from shoal.processes.forkserver import Forked, ForkServer
from shoal.processes.logs import read_events
from shoal.processes.messages import Failure, Message, decode
from shoal.runtime.worker import Outcome, Report, RunFolder
from shoal.utils import system
from shoal.utils.imports import module_command
from shoal.utils.signals import FROM_SYSTEM, StopSignals
from shoal.worlds.rendezvous import Coordinator, keep_store

FAILURE_GRACE = 5.0
"""Seconds that the others have to stop by themselves after the first failure."""
EXIT_GRACE = 10.0
"""Seconds that a process has to exit once every worker has given its outcome."""
JOINER_GRACE = 1.0
"""Seconds that a member of an elastic run has after a signal if it has not begun to train, so has nothing to save."""
LAST_LINES_S = 2.0
"""How long the pipe of a process that has exited is read. One of its own children may hold it open."""
TICK = 0.05
STOPPED = 128 + signal.SIGTERM
LOG_TAIL_BYTES = 2000


@dataclass(frozen=True, slots=True, kw_only=True)
class Ending:
    """How a run ended. `signal` is the one that the launcher received, if any; `failures` lists root causes first.
    `survived`: failures were tolerated, and the other workers completed all steps."""

    outcomes: Mapping[str, Outcome]
    failures: tuple[Failure, ...] = ()
    signal: int | None = None
    survived: bool = False

    @property
    def exit_status(self) -> int:
        """0 done; 128 + signal after a signal (143 if a worker was the one that got it); else the first cause's."""
        if self.signal is not None:
            return 128 + self.signal
        if self.survived:
            return 0
        if self.failures:
            return self.failures[0].exit_status
        return STOPPED if any(o.is_unfinished for o in self.outcomes.values()) else 0


@dataclass(slots=True, kw_only=True)
class _Child:
    """One worker process as the launcher sees it."""

    peer: str
    process: subprocess.Popen[bytes] | Forked
    folder: RunFolder
    log_start: int  # where this launch's part of the log begins
    outcome: Outcome | None = None
    failure: Failure | None = None
    killed: bool = False
    ended: bool = False
    kill_at: float = math.inf  # finite once the others continue without it

    def end(self, *, now: bool = False) -> bool:
        """Reap the process if it has exited, and kill its process group. With `now`, kill it even if it is running.
        Returns whether this call reaped it."""
        if self.ended or not (system.has_exited(self.process) or now):
            return False
        self.killed = not system.has_exited(self.process)
        system.kill_group(self.process.pid)  # the group ID cannot be reused until the leader is reaped
        self.process.wait()
        self.ended = True
        return True


def launch(
    folder: RunFolder,
    peers: Sequence[str],
    *,
    threads: int = 1,
    stop_grace: float = 30.0,
    resume: bool = False,
    tell: Callable[[Report], None] = lambda report: None,
    command: Callable[[str], Sequence[str]] | None = None,
    coordinator: Coordinator | None = None,
    server: ForkServer | None = None,
    open_run: bool = False,
    as_one: bool = False,
    tolerant: bool = False,
    signals: StopSignals | None = None,
) -> Ending:
    """Run one worker process for each of `peers` and return when none is left.

    Args:
        folder: holds the job, the cluster and the plan; gets the logs.
        threads: per worker.
        stop_grace: seconds that the workers have after a signal, and after each report that they are still stopping.
            A second signal ends the wait.
        resume: the workers continue from the folder's last complete checkpoint.
        tell: receives the leader's reports.
        command: peer → argument vector of its process; None is `shoal.processes.child`.
        coordinator: the rendezvous, if the workers cannot use a store in this process.
        server: forks the processes and is then closed; without it, each starts Python and imports torch itself.
        open_run: an elastic run: the workers find the other members without a store and survive failures.
        as_one: in an elastic run, these workers meet at a store, and fail and leave together.
        tolerant: the workers meet at a store but continue without a failed one, which is killed if it does not exit.
        signals: stop the workers instead of this process's own, for a caller that is not the main thread.
    """
    with ExitStack() as stack:
        signals = signals or stack.enter_context(StopSignals())
        variables = {"OMP_NUM_THREADS": str(threads)}
        if as_one or not open_run:
            variables |= (coordinator or stack.enter_context(keep_store())).environment()
        supervisor = _Supervisor(signals, stop_grace, tell, open_run=open_run, as_one=as_one, tolerant=tolerant)
        try:
            with server or nullcontext():
                for peer in peers:
                    argv = command(peer) if command else child_command(folder, peer, resume=resume, open_run=open_run)
                    supervisor.add(_start(argv, peer, folder, {**os.environ, **variables}, server))
            supervisor.until_all_ended()
        finally:
            supervisor.kill_all()
        return supervisor.ending()


def child_command(
    folder: RunFolder, peer: str, *, resume: bool, paced: bool = False, played: bool = False, open_run: bool = False
) -> list[str]:
    """The argument vector of a real worker process.

    Args:
        paced: it is slowed to the speed of its device in the cluster file.
        played: the CPU stands in for a device that this machine lacks.
        open_run: it takes part in an elastic run.
    """
    chosen = {"--resume": resume, "--paced": paced, "--played": played, "--open": open_run}
    options = [option for option, on in chosen.items() if on]
    return module_command("shoal.processes.child", str(folder.root), peer, *options)


def log_path(folder: RunFolder, peer: str) -> Path:
    """Where a worker process's own output goes."""
    return folder.root / "logs" / f"{peer}.log"


def _start(
    argv: Sequence[str], peer: str, folder: RunFolder, environment: Mapping[str, str], server: ForkServer | None
) -> _Child:
    log = log_path(folder, peer)
    log.parent.mkdir(parents=True, exist_ok=True)
    with log.open("ab") as stderr:
        log_start = stderr.tell()
        process = server.fork(argv, environment=environment, stderr=stderr.fileno()) if server else None
        process = process or _execute(argv, environment, stderr)
    return _Child(peer=peer, process=process, folder=folder, log_start=log_start)


def _execute(argv: Sequence[str], environment: Mapping[str, str], stderr: BinaryIO) -> subprocess.Popen[bytes]:
    # Start with stop signals blocked: one arriving before the handler is installed would kill the worker unsaved.
    with system.blocked(FROM_SYSTEM):
        return subprocess.Popen(
            list(argv),
            stdin=subprocess.PIPE,  # its end tells the worker that the launcher is gone
            stdout=subprocess.PIPE,
            stderr=stderr,
            bufsize=0,
            env=dict(environment),
            **system.own_group(),
        )


class _Supervisor:
    """Supervises the worker processes until all have exited.

    Args:
        open_run, as_one, tolerant: as for `launch`.
    """

    def __init__(
        self,
        signals: StopSignals,
        stop_grace: float,
        on_report: Callable[[Report], None],
        *,
        open_run: bool = False,
        as_one: bool = False,
        tolerant: bool = False,
    ) -> None:
        self._all_report = open_run or tolerant
        self._as_one = as_one
        self._tolerant = tolerant
        self._signals = signals
        self._grace = stop_grace
        self._on_report = on_report
        self._children: list[_Child] = []
        self._lines = queue.Queue[tuple[_Child, bytes]]()
        self._readers: dict[str, threading.Thread] = {}
        self._forwarded = False
        self._open_run = open_run
        self._has_begun = False  # to train, or to be a spare
        self._stop_deadline = math.inf
        self._deadline = math.inf
        self._signalled_at = math.inf

    def add(self, child: _Child) -> None:
        assert child.process.stdout is not None
        self._children.append(child)
        reader = threading.Thread(target=self._read, args=(child, child.process.stdout), name="reports", daemon=True)
        self._readers[child.peer] = reader
        reader.start()

    def until_all_ended(self) -> None:
        while not all(child.ended for child in self._children):
            self._handle_lines(TICK)
            self._reap()
            self._pass_on_signals()
            if time.monotonic() >= min(self._deadline, self._stop_deadline) or self._abandons_join:
                self.kill_all()

    @property
    def _abandons_join(self) -> bool:
        return self._open_run and not self._has_begun and time.monotonic() >= self._signalled_at + JOINER_GRACE

    def kill_all(self) -> None:
        """End every process that is left, at once, and close the pipes."""
        self._reap(now=True)
        for child in self._children:
            if child.process.stdin is not None:
                child.process.stdin.close()

    def ending(self) -> Ending:
        failures = [child.failure for child in self._children if child.failure is not None]
        return Ending(
            outcomes={c.peer: c.outcome for c in self._children if c.outcome is not None},
            failures=tuple(sorted(failures, key=lambda f: (not f.cause, f.code == "died", f.peer))),
            signal=self._signals.first,
            survived=self._tolerant and any(c.outcome and not c.outcome.stopped for c in self._children),
        )

    def _pass_on_signals(self) -> None:
        leaving = self._as_one and any(child.outcome and child.outcome.is_unfinished for child in self._children)
        if (self._signals.asked or leaving) and not self._forwarded:
            self._forwarded = True
            self._signalled_at = time.monotonic()
            self._stop_deadline = self._signalled_at + self._grace
            for child in self._children:
                if not child.ended:
                    system.terminate(child.process.pid, child.process.stdin)
        elif self._signals.insisted:
            self._end_within(0.0)

    def _end_within(self, seconds: float) -> None:
        self._deadline = min(self._deadline, time.monotonic() + seconds)

    def _read(self, child: _Child, stdout: IO[bytes]) -> None:
        """Queue the lines of a worker's pipe. Each has a thread, because Windows cannot wait for several pipes."""
        with stdout:
            pending = b""
            while chunk := stdout.read(1 << 16):
                *lines, pending = (pending + chunk).split(b"\n")
                for line in lines:
                    self._lines.put((child, line))

    def _handle_lines(self, wait_s: float) -> None:
        """Handle the lines that are there, or else the first one within `wait_s`."""
        with suppress(queue.Empty):
            for _ in range(max(1, self._lines.qsize())):
                child, line = self._lines.get(timeout=wait_s)
                self._handle(child, decode(line))

    def _handle(self, child: _Child, message: Message | None) -> None:
        if isinstance(message, Report):
            self._has_begun = self._has_begun or message.kind in ("start", "plan")
            if self._forwarded and self._has_begun and message.kind == "waiting":
                self._stop_deadline = time.monotonic() + self._grace
            if self._tolerant and message.kind == "members" and child.kill_at == math.inf:
                for other in (c for c in self._children if c.peer not in message.fields["peers"]):
                    other.kill_at = min(other.kill_at, time.monotonic() + self._grace)
            speaker = next((c for c in self._children if not c.ended and c.kill_at == math.inf), child)
            if not self._all_report or child is speaker:
                self._on_report(message)  # in an elastic run every worker reports
        elif isinstance(message, Outcome):
            child.outcome = message
            if all(other.outcome is not None or other.kill_at < math.inf for other in self._children):
                self._end_within(EXIT_GRACE)
            elif self._tolerant and not message.stopped:  # one that hangs after the last step
                self._end_within(max(EXIT_GRACE, self._grace))
        elif isinstance(message, Failure):
            child.failure = message
            self._failed()

    def _reap(self, *, now: bool = False) -> None:
        """Reap exited processes and read their last messages. With `now`, kill the others too."""
        for child in self._children:
            if child.end(now=now or time.monotonic() >= child.kill_at):
                self._readers[child.peer].join(LAST_LINES_S)
                self._handle_lines(0.0)
                if child.outcome is None and child.failure is None and not (child.killed and self._abandons_join):
                    child.failure = _exit_failure(child)
                    self._failed()

    def _failed(self) -> None:
        if self._as_one or not self._all_report:
            self._end_within(FAILURE_GRACE)


def _exit_failure(child: _Child) -> Failure:
    """The failure of a process that exited without a message."""
    code = child.process.wait()
    if child.killed:
        return Failure(peer=child.peer, code="ended", exit_status=3, text="had not stopped by itself, so it was killed")
    steps = [e.fields["step"] for e in read_events(child.folder.events(child.peer)) if e.kind == "step"]
    text = f"killed by signal {_signal_name(-code)}" if code < 0 else f"ended with exit status {code}"
    if steps:
        text = f"{text} after step {steps[-1]}"
    if last := _last_line(log_path(child.folder, child.peer), child.log_start):
        text = f"{text}; its last output: {last}"
    step = steps[-1] if steps else None
    return Failure(peer=child.peer, code="died", exit_status=3, text=text, step=step)


def _signal_name(number: int) -> str:
    """``9`` → ``"9 (SIGKILL)"``; real-time signals have no name."""
    return f"{number} ({signal.Signals(number).name})" if number in set(signal.Signals) else str(number)


def _last_line(log: Path, start: int) -> str:
    with log.open("rb") as file:
        file.seek(max(start, log.stat().st_size - LOG_TAIL_BYTES))
        lines = file.read().decode(errors="replace").split("\n")
    return next((line.strip() for line in reversed(lines) if line.strip()), "")
