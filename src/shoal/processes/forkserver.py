"""Starts workers quickly by forking them from a process that imports torch while the launcher is still planning.

Importing torch takes seconds, and creating the first optimizer as long again. One process pays this for all workers,
which also share that memory: four workers on two slow cores take their first step after 9 to 11 s instead of 21 to
26 s. The launcher cannot fork them itself: once it has a plan, torch's threads are running, and they do not survive a
fork.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import time
import traceback
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from types import TracebackType
from typing import BinaryIO, NoReturn

from shoal.processes.preloading import import_libraries, import_without_gc
from shoal.utils import prctl
from shoal.utils.imports import is_module, run_module
from shoal.utils.signals import FROM_SYSTEM

_REQUEST_BYTES = 1 << 20


@dataclass(slots=True)
class Forked:
    """A process that a `ForkServer` has started, with the parts of `subprocess.Popen` that the launcher needs."""

    pid: int
    stdin: BinaryIO
    stdout: BinaryIO
    returncode: int | None = None

    def wait(self) -> int:
        """The exit status, or the negated signal number. Call it only after the fork server is closed."""
        if self.returncode is None:
            self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self.returncode


class ForkServer(AbstractContextManager["ForkServer"]):
    """The process that forks the workers. Closing it makes them children of this process."""

    def __init__(self, pid: int, connection: socket.socket) -> None:
        self._pid = pid
        self._connection = connection

    @classmethod
    def start(
        cls, importing: AbstractContextManager[object] | None = None, preload: Sequence[str] = ()
    ) -> ForkServer | None:
        """Import torch and fork the server. Returns None where that is unsafe; workers then start normally.

        It is safe on Linux, in a process that has not yet imported torch.

        Args:
            importing: entered for the imports, and left before the fork.
            preload: more modules that the planner and the workers will need; see `shoal.processes.preloading`.
        """
        if sys.platform != "linux" or "torch" in sys.modules:
            return None
        with importing or nullcontext():
            import_libraries(preload)
        return cls.begin()

    @classmethod
    def begin(cls) -> ForkServer:
        """Fork the server from this process, in which torch has not computed."""
        launcher_end, server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        sys.stdout.flush()
        sys.stderr.flush()
        launcher = os.getpid()
        if (pid := os.fork()) == 0:
            launcher_end.close()
            serve(server_end, launcher)
        server_end.close()
        prctl.adopt_orphans()
        return cls(pid, launcher_end)

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.close()

    def fork(self, argv: Sequence[str], *, environment: Mapping[str, str], stderr: int) -> Forked | None:
        """Start ``python -m module …`` with stop signals blocked. None if the server is gone or `argv` is another
        kind of command.

        Args:
            stderr: a descriptor; standard input and output are pipes.
        """
        if not is_module(argv):
            return None
        child_stdin, stdin = os.pipe()
        stdout, child_stdout = os.pipe()
        request = json.dumps([list(argv), dict(environment)]).encode()
        try:
            socket.send_fds(self._connection, [request], [child_stdin, child_stdout, stderr])
            pid = self._connection.recv(64)
        except OSError:
            pid = b""
        finally:
            os.close(child_stdin)
            os.close(child_stdout)
        if not pid:
            os.close(stdin)
            os.close(stdout)
            return None
        return Forked(int(pid), os.fdopen(stdin, "wb", buffering=0), os.fdopen(stdout, "rb", buffering=0))

    def close(self) -> None:
        """Kill the server; this process adopts the forked workers."""
        if self._connection.fileno() < 0:
            return  # another process may have its ID by now
        with suppress(ProcessLookupError, ChildProcessError):
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
        self._connection.close()


def serve(connection: socket.socket, parent: int) -> NoReturn:
    """Serve fork requests until the launcher closes the connection or the process `parent` exits."""
    try:
        os.setsid()  # only the launcher receives Ctrl-C
        signal.pthread_sigmask(signal.SIG_BLOCK, FROM_SYSTEM)  # a worker unblocks them once it can save
        prctl.end_with_parent()
        if os.getppid() != parent:
            os._exit(0)
        import_without_gc(compiler=True)
        while True:
            request, descriptors, _, _ = socket.recv_fds(connection, _REQUEST_BYTES, 3)
            if not request:
                break
            server = os.getpid()
            if (pid := os.fork()) == 0:
                connection.close()
                _run_child(json.loads(request), descriptors, server)
            for descriptor in descriptors:
                os.close(descriptor)
            connection.send(str(pid).encode())
    finally:
        os._exit(0)


def _run_child(request: tuple[list[str], dict[str, str]], descriptors: Sequence[int], server: int) -> NoReturn:
    """Run the requested module once the launcher has adopted this process."""
    argv, environment = request
    os.setsid()
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(environment)
    while os.getppid() == server:  # until then the launcher cannot wait for this process, nor kill it by exiting
        time.sleep(0.001)
    status = 1
    try:
        run_module(argv)
        status = 0
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else int(end.code is not None)
        if isinstance(end.code, str):
            print(end.code, file=sys.stderr)  # noqa: T201
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)
