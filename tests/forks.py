"""Processes for tests that start at once: forked from one that has torch and Shoal imported, and has done nothing.

forks.run([sys.executable, "-m", "shoal", "list"])  # as `subprocess.run`, without seconds of importing
forks.Program([sys.executable, "-c", "…"])          # as `subprocess.Popen`
forks.server()                                      # as `ForkServer.start` in a fresh launcher
"""

from __future__ import annotations

import atexit
import importlib
import io
import multiprocessing
import multiprocessing.forkserver
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from multiprocessing.context import ForkServerContext, SpawnContext
from multiprocessing.process import BaseProcess
from pathlib import Path
from unittest import mock

from shoal.processes import forkserver
from shoal.processes.forkserver import ForkServer
from shoal.utils import prctl
from shoal.utils.imports import run_module
from shoal.utils.signals import FROM_SYSTEM

# torch imports _dynamo when the first optimizer is made, and _trace when the first model is captured; both take as long
# as torch itself
READY = [
    "torch",
    "torch._dynamo",
    "torch.export._trace",
    "shoal.wrapper",
    "shoal.worlds.process",
    "shoal.launcher.internal.fixed",
    __name__,
]
_preloaded = list(READY)
_lean_forkserver = multiprocessing.forkserver.ForkServer()
_lean_forkserver.set_forkserver_preload(READY)


def preload_everything() -> None:
    """Have `preloaded` imported too, which pays off with many processes. Call it before any fork."""
    os.environ.setdefault("USE_HUB_KERNELS", "NO")  # as the product does before it imports transformers
    _preloaded.insert(0, "preloaded")


def context() -> ForkServerContext | SpawnContext:
    """Where `multiprocessing` starts them. Importing torch takes seconds, so on Linux only one process does."""
    if sys.platform != "linux":
        return multiprocessing.get_context("spawn")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(_preloaded)
    with _tests_on_path():
        multiprocessing.forkserver.ensure_running()
    return context


def _tests_on_path() -> AbstractContextManager[object]:
    """A fork server of `multiprocessing` ignores `sys.path` when it preloads."""
    paths = [str(Path(__file__).parent), *filter(None, [os.environ.get("PYTHONPATH")])]
    return mock.patch.dict(os.environ, PYTHONPATH=os.pathsep.join(paths))


def _start_lean(process: BaseProcess) -> None:
    """Fork `process` from a second server, which has only `READY` imported."""
    connect = _lean_forkserver.connect_to_new_process
    with _tests_on_path(), mock.patch.object(multiprocessing.forkserver, "connect_to_new_process", connect):
        process.start()


def start() -> None:
    """Start the process that all others are forked from, unless it runs. They inherit its network namespace."""
    context()


class _Server(ForkServer):
    """The product's own fork server, in a process that has imported everything."""

    def __init__(self, *, lean: bool = False) -> None:
        ours, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        starter = multiprocessing.get_context("forkserver") if lean else context()
        self._process = starter.Process(target=_serve, args=(its,))
        if lean:
            _start_lean(self._process)
        else:
            self._process.start()
        its.close()
        prctl.adopt_orphans()
        super().__init__(self._process.pid or 0, ours)

    def close(self) -> None:
        if self._process.is_alive():
            super().close()
            self._process.join()


def _serve(connection: socket.socket) -> None:
    forkserver.run_module = _run_module
    forkserver.serve(connection, os.getppid())


def _run_module(argv: Sequence[str]) -> None:
    """The Hub's library reads its cache folder and offline mode on import, but each process has its own environment."""
    if constants := sys.modules.get("huggingface_hub.constants"):
        importlib.reload(constants)
    run_module(argv)


def server() -> ForkServer | None:
    """What `ForkServer.start` gives a launcher that has not imported torch; where that forks nothing, None."""
    return _Server() if sys.platform == "linux" else None


class Program:
    """A program of this Python, and of `subprocess.Popen`'s ways as much as tests need.

    A `lean` one has only `READY` imported, for tests of memory limits and missing libraries.
    """

    def __init__(
        self,
        argv: Sequence[str],
        *,
        cwd: Path | None = None,
        environment: Mapping[str, str] | None = None,
        lean: bool = False,
    ) -> None:
        words = [sys.executable, "-m", __name__, str(cwd or Path.cwd()), *argv[1:]]
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115 - as long as the program
        with _Server(lean=lean) as server:
            started = server.fork(words, environment=environment or os.environ, stderr=self._errors.fileno())
        assert started is not None
        self._process, self.pid = started, started.pid
        self.stdin, self.stdout = io.TextIOWrapper(started.stdin, write_through=True), io.TextIOWrapper(started.stdout)

    @property
    def returncode(self) -> int | None:
        return self._process.returncode

    def poll(self) -> int | None:
        """The exit status, if it has ended."""
        if self.returncode is None and os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            self._process.wait()
        return self.returncode

    def wait(self, timeout: float = 120.0) -> int:
        """The exit status; it is killed after `timeout` seconds."""
        guard = threading.Timer(timeout, os.kill, (self.pid, signal.SIGKILL))
        guard.start()
        try:
            return self._process.wait()
        finally:
            guard.cancel()

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def communicate(self, timeout: float = 120.0) -> tuple[str, str]:
        """The rest of its output, and its errors, when it has ended; it is killed after `timeout` seconds."""
        guard = threading.Timer(timeout, os.kill, (self.pid, signal.SIGKILL))
        guard.start()
        self.stdin.close()
        try:
            out = "" if self.stdout.closed else self.stdout.read()
            self._process.wait()
        finally:
            guard.cancel()
        self.stdout.close()
        self._errors.seek(0)
        return out, self._errors.read().decode()


def run(
    argv: Sequence[str],
    *,
    cwd: Path | None = None,
    environment: Mapping[str, str] | None = None,
    timeout: float = 120.0,
) -> subprocess.CompletedProcess[str]:
    """Run a program of this Python to its end."""
    program = Program(argv, cwd=cwd, environment=environment)
    out, err = program.communicate(timeout)
    assert program.returncode is not None
    return subprocess.CompletedProcess(argv, program.returncode, out, err)


def _become(folder: str, kind: str, what: str, *arguments: str) -> None:
    """Be ``python -m what …`` or ``python -c what …`` in `folder`, as fresh as from a shell."""
    os.chdir(folder)
    sys.stdin = open(0, closefd=False)  # noqa: SIM115 - multiprocessing has put an empty one in its place
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FROM_SYSTEM)
    ForkServer.start = lambda *_: ForkServer.begin()  # torch is here, but has not computed
    try:
        if kind == "-m":
            run_module([sys.executable, kind, what, *arguments])
        else:
            sys.argv = [kind, *arguments]
            exec(compile(what, "<string>", "exec"), {"__name__": "__main__"})
    except Exception as error:
        sys.last_value = error
        sys.excepthook(type(error), error, error.__traceback__)
        sys.exit(1)
    finally:
        threading._shutdown()  # pyright: ignore[reportAttributeAccessIssue]
        atexit._run_exitfuncs()


if __name__ == "__main__":
    if sys.argv[2] == "-P":
        del sys.argv[2]
    _become(*sys.argv[1:])
