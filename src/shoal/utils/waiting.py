"""Progress output for slow phases of a command."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from threading import Event, Thread
from typing import TYPE_CHECKING

from shoal.utils import progress
from shoal.utils.progress import Tell
from shoal.utils.terminal import echo
from shoal.utils.text import stopwatch

if TYPE_CHECKING:
    from rich.console import RenderableType

    from shoal.utils.console import Console

QUIET_S = 3.0
"""The time without output after which a log is told of a new activity."""

REMEMBERED = 4
"""Activities that are not printed again, since some alternate."""

REDRAW_S = 0.125
LOADING = "loading PyTorch"


def with_time(activity: str, elapsed_s: float) -> str:
    """``"planning (12 s)"``; only the activity in the first second, or if it tells the time that is left."""
    return activity if elapsed_s < 1 or activity.endswith(" left") else f"{activity} ({stopwatch(elapsed_s)})"


def spinner(text: str) -> RenderableType:
    """The present frame of the line by which a terminal shows any ongoing activity."""
    from rich.spinner import Spinner
    from rich.text import Text

    animation = Spinner("dots", Text(text), style="status.spinner")
    animation.start_time = 0.0
    return animation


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
                self._say(with_time(activity, time.monotonic() - self._began))


@contextmanager
def _status_line(activity: Callable[[], str], console: Console, *, redirects: bool) -> Iterator[None]:
    """Its thread has ended when the context does, so the process can then fork.

    Args:
        redirects: what is printed meanwhile appears above the line.
    """
    from rich.live import Live

    began = time.monotonic()
    over = Event()
    live = Live(
        get_renderable=lambda: spinner(with_time(activity(), time.monotonic() - began)),
        console=console,
        auto_refresh=False,
        transient=True,
        redirect_stdout=redirects,
        redirect_stderr=redirects,
    )

    def redraw() -> None:
        while not over.wait(REDRAW_S):
            live.refresh()

    thread = Thread(target=redraw, name="status", daemon=True)
    with live:
        live.refresh()
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join()


def _indicator(
    activity: Callable[[], str], silence: Silence | None, *, redirects: bool
) -> AbstractContextManager[object]:
    from shoal.utils.console import Console

    console = Console(stderr=True)
    if console.is_terminal:
        return _status_line(activity, console, redirects=redirects)
    return Heartbeat(activity, partial(echo, err=True), silence)


def starting(*, silent: bool, silence: Silence | None = None) -> AbstractContextManager[object]:
    """As `waiting`, for importing PyTorch. Libraries keep the standard streams that they find, so these stay."""
    return nullcontext() if silent else _indicator(lambda: LOADING, silence, redirects=False)


@contextmanager
def waiting(title: str, *, silent: bool, silence: Silence | None = None) -> Iterator[Tell]:
    """Show progress as a status line on a terminal, as occasional lines elsewhere, or not at all if `silent`.

    The counts of `shoal.utils.progress` are shown too.
    """
    shown = title

    def show(text: str) -> None:
        nonlocal shown
        shown = text

    indicator = nullcontext() if silent else _indicator(lambda: shown, silence, redirects=True)
    with indicator, progress.followed(title, show) as tell:
        yield tell


@contextmanager
def visible(title: str) -> Iterator[Callable[[str], None]]:
    """For a library's slow work. Yields a function that shows a text in the command's progress, or else in its own."""
    with nullcontext() if progress.is_followed() else waiting(title, silent=False), progress.activity(title) as show:
        yield show
