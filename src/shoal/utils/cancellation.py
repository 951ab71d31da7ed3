"""Lets a thread give up long work once nobody waits for it, so that it delays neither Ctrl-C nor the program's end."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError, Future, wait
from contextvars import ContextVar, copy_context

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


def checked[T](items: Iterable[T]) -> Iterator[T]:
    """`items`, with a `check` before each."""
    for item in items:
        check()
        yield item


def detached[T](work: Callable[[], T]) -> T:
    """The result of `work`, which may block where nothing can interrupt it, and so runs in a daemon thread.

    Ctrl-C and `check` end the wait at once. The work then ends at its own next `check`.
    """
    result = Future[T]()
    abandoned = threading.Event()

    def run() -> None:
        watch(abandoned)
        try:
            result.set_result(work())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=copy_context().run, args=(run,), daemon=True, name="detached").start()
    try:
        while not wait([result], _POLL_S).done:
            check()
    finally:
        abandoned.set()
    return result.result()
