"""Lets a thread give up long work once nobody waits for it, so that it delays neither Ctrl-C nor the program's end."""

from __future__ import annotations

import threading
import time
from concurrent.futures import CancelledError
from contextvars import ContextVar

_POLL_S = 0.1
_cancelled = ContextVar[threading.Event | None]("cancelled", default=None)


def watch(cancelled: threading.Event) -> None:
    """Have `check` in this thread obey the event."""
    _cancelled.set(cancelled)


def check() -> None:
    """Raise `CancelledError` if the event that this thread watches is set, or the main thread has ended."""
    event = _cancelled.get()
    if (event is not None and event.is_set()) or not threading.main_thread().is_alive():
        raise CancelledError


def sleep(duration_s: float) -> None:
    """Sleep, unless `check` raises meanwhile."""
    deadline = time.monotonic() + duration_s
    check()
    while (left_s := deadline - time.monotonic()) > 0:
        time.sleep(min(left_s, _POLL_S))
        check()
