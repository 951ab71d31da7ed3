"""Forks the processes that a command would start as new interpreters. They inherit its imports and its stand-in.

Call these functions before the command: a server must be forked before torch has computed.
"""

from __future__ import annotations

import atexit
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from shoal.analysis.doctor import training
from shoal.launcher.internal import running
from shoal.processes import recovery
from shoal.processes.forkserver import ForkServer


def _servers(count: int) -> list[ForkServer]:
    servers = [ForkServer.begin() for _ in range(count)]
    atexit.register(lambda: [server.close() for server in servers])
    return servers


def for_retries() -> None:
    """For the workers of the attempts after a device has run out of memory.

    They are forked with the command's own server, when the process has entered its network namespace.
    """
    servers = list[ForkServer]()
    start = ForkServer.start
    launch = running.launch

    def start_with_spares(*args: Any) -> ForkServer | None:
        ForkServer.start = start  # type: ignore[method-assign]
        servers.extend(_servers(recovery.MOST_ATTEMPTS - 1))
        return start(*args)

    def launch_forked(*args: Any, server: ForkServer | None, **kwargs: Any) -> Any:
        return launch(*args, server=server or servers.pop(), **kwargs)

    ForkServer.start = start_with_spares  # type: ignore[method-assign]
    running.launch = launch_forked


def for_doctor() -> None:
    """For the two runs of ``shoal doctor --train``."""
    servers = _servers(2)

    def run(command: Sequence[str], *, cwd: Path, env: Mapping[str, str], **_: Any) -> Any:
        words = [sys.executable, "-m", "forks", str(cwd), *command[1:]]
        with tempfile.TemporaryFile() as errors:
            with servers.pop() as server:
                process = server.fork(words, environment=env, stderr=errors.fileno())
            assert process is not None
            out = process.stdout.read()
            status = process.wait()
            errors.seek(0)
            return subprocess.CompletedProcess(command, status, out, errors.read())

    vars(training)["subprocess"] = SimpleNamespace(run=run, TimeoutExpired=subprocess.TimeoutExpired)
