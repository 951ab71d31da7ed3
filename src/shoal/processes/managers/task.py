"""The task that a cluster manager places on a node: it runs one rank, and connects it to the driver's terminal."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Mapping
from contextlib import closing
from typing import IO

from shoal.processes.managers.protocol import STARTED_ON, Assignment, Channel, Encrypted
from shoal.utils import prctl
from shoal.utils.imports import module_command
from shoal.worlds import launch_secret
from shoal.worlds.slurm import KEEPER

CONNECT_SECONDS = 30.0
APPEAR_SECONDS = 10.0
"""How long a network file system has to show a new file."""
DRAIN_SECONDS = 5.0
"""How long output may still arrive after the rank has exited."""
_LONGEST_LINE = 1 << 16


def run_rank(assignment: Assignment, variables: Mapping[str, str] | None = None) -> None:
    """Run this task's rank to its end. Its exit status goes to the driver, so the manager never retries it.

    Args:
        variables: torchrun's, if they are not in the environment.

    Raises:
        ConnectionError: the driver cannot be reached.
    """
    environment = {"TORCH_CPP_LOG_LEVEL": "ERROR", **os.environ, **(variables or {})}  # it warns of nameless nodes
    rank = int(environment["RANK"])
    node = socket.gethostname()
    environment |= {STARTED_ON: assignment.manager, KEEPER: str(rank == 0)}  # as under srun, they share one terminal
    environment |= {"PYTHONUNBUFFERED": "1", "PYTHONIOENCODING": "utf-8"}
    try:
        connection = socket.create_connection((assignment.host, assignment.port), CONNECT_SECONDS)
        encrypted = Encrypted(connection, assignment.key, is_server=False)
    except OSError as error:
        raise ConnectionError(f"{node} cannot reach {assignment.host}:{assignment.port} ({error})") from None
    with closing(Channel(connection, encrypted)) as driver:
        driver.send(rank=rank, node=node, missing=_missing(assignment))
        if secret := driver.receive().get("secret"):  # the signal to start
            environment[launch_secret.VARIABLE] = secret
            driver.send(status=_supervise(assignment, environment, driver))


def _missing(assignment: Assignment) -> str | None:
    """The first path of the driver that this node does not see."""
    deadline = time.monotonic() + APPEAR_SECONDS
    for path in (assignment.folder, *assignment.shared):
        while not os.path.exists(path):
            if time.monotonic() > deadline:
                return path
            time.sleep(0.2)
    return None


def _supervise(assignment: Assignment, environment: Mapping[str, str], driver: Channel) -> int:
    process = subprocess.Popen(
        module_command("shoal", *assignment.arguments),
        cwd=assignment.folder,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        preexec_fn=_prepare_child,  # noqa: PLW1509 - it takes no locks
    )
    streams = {"stdout": process.stdout, "stderr": process.stderr}
    relays = [threading.Thread(target=_relay, args=(*stream, driver), daemon=True) for stream in streams.items()]
    for thread in (*relays, threading.Thread(target=_forward_signals, args=(driver, process), daemon=True)):
        thread.start()
    status = process.wait()
    for thread in relays:
        thread.join(DRAIN_SECONDS)
    return status


def _prepare_child() -> None:
    """Managers ignore or block signals in their workers, and a rank would inherit that."""
    prctl.end_with_parent()
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)


def _relay(name: str, stream: IO[bytes], driver: Channel) -> None:
    with stream:
        while line := stream.readline(_LONGEST_LINE):
            driver.send(stream=name, text=line.decode(errors="replace"))


def _forward_signals(driver: Channel, process: subprocess.Popen[bytes]) -> None:
    """Pass on the driver's signals. Without a driver, the rank is killed."""
    for message in driver:
        process.send_signal(signal.Signals[message["signal"]])
    process.kill()
