"""Counts of long loops, for whichever command shows progress meanwhile."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

Tell = Callable[[int, int, str], None]
"""The progress callback ``tell(done, total, what)``. A total of 0 shows no counter."""
EVERY = 500


def _ignore(text: str) -> None:
    pass


_show = ContextVar[Callable[[str], None]]("show", default=_ignore)


def is_followed() -> bool:
    """Whether a command has taken charge of showing progress."""
    return _show.get() is not _ignore


@contextmanager
def shown_by(show: Callable[[str], None]) -> Iterator[None]:
    """In this context `show` gets the text of each count, and an empty one when the loop has ended."""
    token = _show.set(show)
    try:
        yield
    finally:
        _show.reset(token)


@contextmanager
def activity(text: str) -> Iterator[Callable[[str], None]]:
    """Show `text` during work that has nothing to count. Yields a function that replaces it."""
    show = _show.get()
    show(text)
    try:
        yield show
    finally:
        show("")


@contextmanager
def followed(title: str, show: Callable[[str], None]) -> Iterator[Tell]:
    """In this context `show` gets each text that is told or counted. After a count it gets the earlier text again."""
    current = title

    def tell(done: int, total: int, what: str) -> None:
        nonlocal current
        current = f"{done}/{total}  {what}" if total else what
        show(current or title)

    with shown_by(lambda count: show(count or current or title)):
        yield tell


def counted[T](items: Iterable[T], activity: str, total: int | None = None) -> Iterator[T]:
    """`items`, while their count is shown as in "tokenising records: 1,500 of 20,000"."""
    show = _show.get()
    of_total = "" if total is None else f" of {total:,}"
    every = EVERY if total is None else max(1, min(EVERY, total // 100))
    for number, item in enumerate(items, 1):
        yield item
        if number % every == 0:
            show(f"{activity}: {number:,}{of_total}")
    show("")
