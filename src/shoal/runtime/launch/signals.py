"""Turns Ctrl-C, ``kill``, a closed terminal and a scheduler's warning into a request to stop cleanly."""

from __future__ import annotations

import signal
import threading
from contextlib import ExitStack
from types import FrameType

_WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)
"""What schedulers send when the time is almost up (Slurm's ``--signal=USR1@90``)."""
FROM_SYSTEM = (signal.SIGTERM, *_WARNINGS)
"""Signals that may reach a worker directly, bypassing its launcher: such a warning, or a spot preemption notice."""
_ASKED = (signal.SIGINT, signal.SIGHUP, *FROM_SYSTEM)


class StopSignals(ExitStack):
    """While entered, INT, HUP, TERM, USR1 and USR2 are recorded instead of ending the process.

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
