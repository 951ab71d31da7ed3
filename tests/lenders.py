"""Lets ``shoal lend`` fork the launchers of its runs, which saves each of them seconds of importing."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Mapping, Sequence

from shoal.launcher import child, lent_run
from shoal.processes import forkserver
from shoal.utils.imports import module_command
from shoal.utils.signals import FROM_SYSTEM


def fork_launchers(count: int, prepare: Callable[[], None] = lambda: None) -> None:
    """Call it in the command's process, before any thread. Each of at most `count` launchers first calls `prepare`."""
    run_module = forkserver.run_module

    def become_launcher(argv: Sequence[str]) -> None:
        forkserver.run_module = run_module
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FROM_SYSTEM)
        prepare()
        sys.exit(child.main(argv[-1]))

    forkserver.run_module = become_launcher
    servers = [forkserver.ForkServer.begin() for _ in range(count)]

    def start_launcher(environment: Mapping[str, str], *, quiet: bool) -> forkserver.Forked | None:
        with servers.pop() as server:
            argv = module_command(child.__name__, child.STATUS if quiet else child.LINES)
            return server.fork(argv, environment=environment, stderr=2)

    lent_run.start_launcher = start_launcher
