"""A worker process, as started by the launcher.

    python -m shoal.processes.child RUNFOLDER PEER [--resume] [--paced] [--played] [--open] [--chat]

Standard output is the pipe for reports and for the outcome or failure; anything the model prints goes to the log.
TERM, USR1, USR2 and a byte on standard input request a stop at the next step. The worker exits when the launcher does.
"""

# ruff: noqa: E402 - signals must be caught before the seconds that importing torch takes

from __future__ import annotations

import signal

from shoal.devices.hardware import allow_cpu_fallback
from shoal.devices.heap import reserve_less
from shoal.utils import system
from shoal.utils.signals import FROM_SYSTEM

_stop_signals: list[int] = []
if __name__ == "__main__":
    for number in FROM_SYSTEM:
        signal.signal(number, lambda number, frame: _stop_signals.append(number))
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the launcher forwards Ctrl-C
    system.unblock(FROM_SYSTEM)
    system.prepare_process()
    reserve_less()  # a worker that was not forked does not inherit it
    allow_cpu_fallback()

import os
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from shoal.processes.messages import Message, encode, failure
from shoal.runtime.worker import Outcome
from shoal.utils import prctl

Say = Callable[[Message], None]


def work(root: str, peer: str, options: Sequence[str], send: Say) -> Outcome:
    """Run the worker `peer` of the run in the folder `root`."""
    from shoal.preparation.devices import keep_to_named_gpus, torch_device
    from shoal.preparation.prepare import read
    from shoal.processes.session import run_session
    from shoal.runtime.worker import RunFolder
    from shoal.worlds.rendezvous import from_environment

    prctl.set_process_name(peer)
    prepared = replace(read(RunFolder(Path(root))), resume="--resume" in options)
    keep_to_named_gpus(prepared.cluster)
    device = torch_device(prepared.cluster, peer, played="--played" in options)
    member = None
    if "--open" in options:
        from shoal.club.member import Member

        member = Member(prepared, peer)
    return run_session(
        prepared,
        peer,
        through=member or from_environment(),
        device=device,
        paced="--paced" in options,
        emulated="--played" in options,
        only_chat="--chat" in options,
        tell=send,
        should_stop=lambda: bool(_stop_signals),
    )


def live(peer: str, program: Callable[[Say], Outcome]) -> NoReturn:
    """Run `program`, send its messages and its outcome or failure to the launcher, and exit."""
    pipe = os.fdopen(os.dup(sys.stdout.fileno()), "wb", buffering=0)
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # from now on what is printed goes to the log
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    _die_with_the_launcher()

    def send(message: Message) -> None:
        pipe.write(encode(message))

    status = 0
    try:
        send(program(send))
    except Exception as error:
        failed = failure(peer, error)
        send(failed)
        status = failed.exit_status
        with suppress(OSError):  # the disk may be full
            traceback.print_exc()
    with suppress(OSError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(status)  # all output is flushed; an interrupted engine call would abort a normal exit


def _die_with_the_launcher() -> None:
    """Exit when the launcher does, even after kill -9, since nothing else would stop this process.

    On Linux the kernel sees to it. Elsewhere, or if the launcher has already exited, end of standard input signals it.
    """
    prctl.end_with_parent()
    launcher = os.dup(0)
    with open(os.devnull, "rb") as empty:  # on Windows, a pending read of descriptor 0 blocks the loading of libraries
        os.dup2(empty.fileno(), 0)
    threading.Thread(target=_follow_input, args=(launcher,), name="launcher", daemon=True).start()


def _follow_input(launcher: int) -> None:
    while os.read(launcher, 1):
        signal.raise_signal(signal.SIGTERM)
    os._exit(1)


if __name__ == "__main__":
    sys.path.append(os.getcwd())  # as for a launcher that was started with python -m
    _, folder, name, *chosen = sys.argv
    live(name, lambda send: work(folder, name, chosen, send))
