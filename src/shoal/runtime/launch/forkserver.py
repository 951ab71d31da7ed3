"""Starts workers quickly by forking them from a process that imports torch while the launcher is still planning.

Importing torch takes seconds, and creating the first optimizer as long again. One process pays this for all workers,
which also share that memory: four workers on two slow cores take their first step after 9 to 11 s instead of 21 to
26 s. The launcher cannot fork them itself: once it has a plan, torch's threads are running, and they do not survive a
fork.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import re
import signal
import socket
import sys
import time
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import BinaryIO, NoReturn

from shoal.runtime.launch import kernel
from shoal.runtime.launch.signals import FROM_SYSTEM
from shoal.utils import limits
from shoal.utils.devices import has_gpu_driver
from shoal.utils.imports import is_module, run_module

SHARED_MODULES = ("torch", "shoal.runtime.launch.preparation.prepare", "shoal.runtime.launch.session")
"""Modules that the launcher and the workers both import."""
PRETRAINED_MODULES = ("transformers", "peft")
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
            preload: more modules that the planner and the workers will need; see `modules_for`.
        """
        if _started_early:
            return _started_early.pop()
        if sys.platform != "linux" or "torch" in sys.modules:
            return None
        with importing or nullcontext():
            import_libraries(preload)
        return cls.begin()

    @classmethod
    @contextmanager
    def started_early(cls, importing: AbstractContextManager[object] | None, preload: Sequence[str]) -> Iterator[None]:
        """`start`, for a command that needs torch before it launches.

        The next `start` within the block returns this server. If there is none, the server is closed at the end.
        """
        if (server := cls.start(importing, preload)) is not None:
            _started_early.append(server)
        try:
            yield
        finally:
            while _started_early:
                _started_early.pop().close()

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
        kernel.adopt_orphans()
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
        with suppress(ProcessLookupError, ChildProcessError):
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
        self._connection.close()


_started_early: list[ForkServer] = []


def pretrained_modules() -> tuple[str, ...]:
    """The modules to preload for a pretrained model.

    Empty on a machine with a GPU: these libraries may initialise CUDA, which does not survive a fork.
    """
    return () if has_gpu_driver() else PRETRAINED_MODULES


def modules_for(job: Path, overrides: Sequence[str] | None) -> tuple[str, ...]:
    """The modules that a job's workers will probably import, guessed from its text before it is parsed."""
    with suppress(OSError):
        readable = job.is_file() and job.stat().st_size <= limits.SETTINGS_BYTES
        texts = [job.read_text(errors="replace") if readable else "", *(overrides or ())]
        if any(re.search(r"^[^#\n]*\bpretrained\s*=", text, re.MULTILINE) for text in texts):
            return pretrained_modules()
    return ()


def modules_to_join(run: str) -> tuple[str, ...]:
    """The modules to preload for a run's folder or an invitation.

    An invitation does not name its model, so a pretrained one is assumed. Launcher and workers would otherwise import
    its libraries separately, which takes twice the time and memory.
    """
    if os.path.isdir(run):  # Path.is_dir would raise: an invitation is too long for a path
        return modules_for(Path(run) / "job.toml", None)
    return pretrained_modules()


def import_libraries(modules: Sequence[str] = ()) -> None:
    """Import the libraries needed for planning, unless torch is already imported."""
    if "torch" not in sys.modules:
        _import_without_gc(SHARED_MODULES)
        if "transformers" in modules:
            os.environ.setdefault("USE_HUB_KERNELS", "NO")  # it is read on import
        with suppress(ImportError):  # reported where they are used
            _import_without_gc(modules)


def _import_without_gc(names: Sequence[str] = (), *, compiler: bool = False) -> None:
    """Import without garbage collection, which takes a fifth of the import time and would later make every forked
    process copy the shared pages."""
    gc.disable()
    try:
        for name in names:
            importlib.import_module(name)
        if compiler:
            from shoal.utils.torch_private import import_compiler

            import_compiler()
    finally:
        gc.freeze()
        atexit.register(gc.unfreeze)  # extensions such as Triton would report the frozen objects as leaks
        gc.enable()


def serve(connection: socket.socket, parent: int) -> NoReturn:
    """Serve fork requests until the launcher closes the connection or the process `parent` exits."""
    try:
        os.setsid()  # only the launcher receives Ctrl-C
        signal.pthread_sigmask(signal.SIG_BLOCK, FROM_SYSTEM)  # a worker unblocks them once it can save
        kernel.end_with_parent()
        if os.getppid() != parent:
            os._exit(0)
        _import_without_gc(compiler=True)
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
