"""Progress output for slow phases of a command."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from threading import Event, Thread

import typer

from shoal.utils import progress
from shoal.utils.progress import Tell
from shoal.utils.text import clock

QUIET_S = 3.0
"""The time without output after which a log is told of a new activity."""

REMEMBERED = 4
"""Activities that are not printed again, since some alternate."""

LOADING = "loading PyTorch"


@dataclass(slots=True)
class Silence:
    """When a command last printed. Its phases share one, so that their silences do not add up."""

    since: float = field(default_factory=time.monotonic)


class Heartbeat:
    """A context that prints the `activity` and elapsed time after `QUIET_S` without output, unless it is not new."""

    def __init__(self, activity: Callable[[], str], say: Callable[[str], None], silence: Silence | None = None) -> None:
        self._activity = activity
        self._say = say
        self._over = Event()
        self._began = time.monotonic()
        self._silence = silence or Silence()
        self._known = deque[str](maxlen=REMEMBERED)
        self._thread = Thread(target=self._beat, name="heartbeat", daemon=True)

    def __enter__(self) -> Heartbeat:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._over.set()
        self._thread.join()

    def postpone(self) -> None:
        """Call this when something else was printed."""
        self._silence.since = time.monotonic()

    def reset(self) -> None:
        """As `postpone`, if what was printed makes the present activity known."""
        self.postpone()
        self._known = deque([self._activity()], maxlen=REMEMBERED)

    def _beat(self) -> None:
        delay = self._silence.since + QUIET_S - time.monotonic()
        while not self._over.wait(delay):
            delay = self._silence.since + QUIET_S - time.monotonic()
            if delay > 0:
                continue
            delay = QUIET_S / 10
            if (activity := self._activity()) not in self._known:
                self._known.append(activity)
                self._silence.since = time.monotonic()
                self._say(f"{activity} ({clock(time.monotonic() - self._began)})")


def starting(*, silent: bool, silence: Silence | None = None) -> AbstractContextManager[object]:
    """A heartbeat for importing PyTorch, which takes seconds."""
    return nullcontext() if silent else Heartbeat(lambda: LOADING, partial(typer.echo, err=True), silence)


@contextmanager
def waiting(title: str, *, silent: bool, silence: Silence | None = None) -> Iterator[Tell]:
    """Show progress as a status line on a terminal, as occasional lines elsewhere, or not at all if `silent`.

    The counts of `shoal.utils.progress` are shown too.
    """
    from rich.console import Console
    from rich.text import Text

    console = Console(stderr=True)
    if silent:
        yield lambda done, total, what: None
        return
    status = console.status(title) if console.is_terminal else None
    shown = title

    def show(text: str) -> None:
        nonlocal shown
        shown = text
        if status is not None:
            status.update(Text(text))

    indicator = status or Heartbeat(lambda: shown, partial(typer.echo, err=True), silence)
    with indicator, progress.followed(title, show) as tell:
        yield tell
