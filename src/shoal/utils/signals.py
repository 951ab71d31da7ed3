"""Turns Ctrl-C, ``kill``, a closed terminal and a scheduler's warning into a request to stop cleanly."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType

from shoal.utils import system

_WARNINGS = system.signals("SIGUSR1", "SIGUSR2")
"""What schedulers send when the time is almost up (Slurm's ``--signal=USR1@90``)."""
FROM_SYSTEM = (signal.SIGTERM, *_WARNINGS)
"""Signals that may reach a worker directly, bypassing its launcher: such a warning, or a spot preemption notice."""
_ASKED = (*system.signals("SIGINT", "SIGHUP", "SIGBREAK"), *FROM_SYSTEM)
FORCED_EXIT_S = 1.5
"""Seconds that a command has to end by itself after a second Ctrl-C."""
_SHOW_CURSOR = b"\x1b[?25h\n"


class StopSignals(ExitStack):
    """While entered, INT, HUP, BREAK, TERM, USR1 and USR2 are recorded instead of ending the process.

    A signal that was ignored before (``nohup`` ignores HUP) stays ignored. Outside the main thread, where Python has
    no signals, nothing is caught.

    Args:
        patience: raise `KeyboardInterrupt` after this many signals; for work in this process, which no launcher can
            kill.
    """

    def __init__(self, *, patience: int | None = None) -> None:
        super().__init__()
        self.received: list[int] = []
        self._patience = patience

    @property
    def asked(self) -> bool:
        """Whether a stop was requested."""
        return bool(self.received)

    @property
    def insisted(self) -> bool:
        """Whether a stop was requested twice. A scheduler's warning does not count."""
        return sum(number not in _WARNINGS for number in self.received) > 1

    @property
    def first(self) -> int | None:
        return self.received[0] if self.received else None

    def __enter__(self) -> StopSignals:
        if threading.current_thread() is threading.main_thread():
            for number in _ASKED:
                if signal.getsignal(number) != signal.SIG_IGN:
                    self.callback(signal.signal, number, signal.signal(number, self._note))
        return self

    def _note(self, number: int, frame: FrameType | None) -> None:
        self.received.append(number)
        if self._patience is not None and len(self.received) > self._patience:
            raise KeyboardInterrupt


@contextmanager
def unwinding_on_signals() -> Iterator[None]:
    """Let every request to stop act like Ctrl-C, so that the enclosed code cleans up. Exits with its usual status."""
    with StopSignals(patience=0) as signals:
        try:
            yield
        except KeyboardInterrupt:
            if signals.first in (None, signal.SIGINT):
                raise
            raise SystemExit(128 + signals.received[0]) from None


@contextmanager
def exit_on_second_interrupt() -> Iterator[None]:
    """End the process `FORCED_EXIT_S` after a second Ctrl-C. Its workers end with it.

    Python runs handlers in the main thread, which may be in a long native call. So a thread counts the signals.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    reader, writer = socket.socketpair()
    writer.setblocking(False)
    previous = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))  # a child would report the same Ctrl-C
    ended = threading.Event()
    threading.Thread(target=_count_interrupts, args=(reader, ended), name="interrupts", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
        signal.set_wakeup_fd(previous)
        writer.close()


def _count_interrupts(reader: socket.socket, ended: threading.Event) -> None:
    interrupts = 0
    with reader:
        while interrupts < 2 and (numbers := reader.recv(64)):
            interrupts += numbers.count(signal.SIGINT)
    if ended.wait(FORCED_EXIT_S):
        return
    if os.isatty(2):
        with suppress(OSError):
            os.write(2, _SHOW_CURSOR)  # a progress display has hidden it
    os._exit(128 + signal.SIGINT)
