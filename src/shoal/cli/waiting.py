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

import typer

from shoal.utils import progress
from shoal.utils.text import clock

if TYPE_CHECKING:
    from shoal.cluster import Cluster
    from shoal.job import Job
    from shoal.runtime.launch.preparation.prepare import Prepared

QUIET_S = 3.0
"""The time without output after which a log is told of a new activity."""

REMEMBERED = 4
"""Activities that are not printed again, since some alternate."""

SWITCH_NOW_HINT = """\
  these can change only together with the algorithm: to try them, press Ctrl-C twice before the next checkpoint, and
  resume with --set"""

Tell = Callable[[int, int, str], None]
"""The progress callback ``tell(done, total, what)``. A total of 0 shows no counter."""

PLANNING = "planning the run"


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

    def reset(self) -> None:
        """Call this when something else was printed, which makes the present activity known."""
        self._silence.since = time.monotonic()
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
    return nullcontext() if silent else Heartbeat(lambda: "loading PyTorch", partial(typer.echo, err=True), silence)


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
    phase = shown = title

    def show(text: str) -> None:
        nonlocal shown
        shown = text or phase
        if status is not None:
            status.update(Text(shown))

    def tell(done: int, total: int, what: str) -> None:
        nonlocal phase
        phase = f"{done}/{total}  {what}" if total else what
        show(phase)

    with status or Heartbeat(lambda: shown, partial(typer.echo, err=True), silence), progress.shown_by(show):
        yield tell


def suggest(prepared: Prepared, *, silent: bool) -> Prepared:
    """Print tuning advice if the run switches to gossip, and return `prepared`."""
    from shoal.analysis.predict.advice import advice, advised, open_still
    from shoal.analysis.report.predicting import advice_lines

    before, job, workers = prepared.before, prepared.job, len(prepared.plan.peers)
    if silent or before is None or not advised(before, job.mixing.name):
        return prepared
    if not prepared.resume:
        typer.echo("\n".join(advice_lines(advice(before, workers))), err=True)
    elif found := open_still(before, job, workers):
        typer.echo("\n".join([*advice_lines(found), SWITCH_NOW_HINT]), err=True)
    return prepared


def settled(job: Job, cluster: Cluster, *, tell: Tell) -> Job:
    """Resolve a policy and the "auto" settings with `shoal.analysis.predict.settle`, imported only if needed."""
    from shoal.job import AUTO

    if AUTO not in (job.mixing.name, job.mixing.bucket, job.plan.fuse) and not job.mixing.undecided:
        return job
    from shoal.analysis.predict import settle

    tell(0, 0, "measuring the model")
    chosen = settle(job, cluster, progress=tell)
    tell(0, 0, PLANNING)
    return chosen
