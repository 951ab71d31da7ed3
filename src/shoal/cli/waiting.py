"""Progress output for slow phases of a command."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from threading import Event, Thread
from typing import TYPE_CHECKING

import typer

from shoal.utils.text import clock

if TYPE_CHECKING:
    from shoal.cluster import Cluster
    from shoal.job import Job
    from shoal.runtime.launch.preparation.prepare import Prepared

PATIENCE_S = 2.0
"""Shorter phases show no progress."""

QUIET_S = 3.0
"""The longest time without output."""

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
    """A context that prints the `activity` and elapsed time whenever `QUIET_S` passes without a `reset`."""

    def __init__(self, activity: Callable[[], str], say: Callable[[str], None], silence: Silence | None = None) -> None:
        self._activity, self._say, self._over = activity, say, Event()
        self._began, self._silence = time.monotonic(), silence or Silence()
        self._thread = Thread(target=self._beat, name="heartbeat", daemon=True)

    def __enter__(self) -> Heartbeat:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._over.set()
        self._thread.join()

    def reset(self) -> None:
        """Call this when something else was printed."""
        self._silence.since = time.monotonic()

    def _beat(self) -> None:
        while not self._over.wait(self._silence.since + QUIET_S - time.monotonic()):
            if time.monotonic() >= self._silence.since + QUIET_S:
                self._say(f"{self._activity()} ({clock(time.monotonic() - self._began)})")
                self.reset()


def starting(*, silent: bool, silence: Silence | None = None) -> AbstractContextManager[object]:
    """A heartbeat for importing PyTorch, which takes seconds."""
    return nullcontext() if silent else Heartbeat(lambda: "loading PyTorch", partial(typer.echo, err=True), silence)


@contextmanager
def waiting(title: str, *, silent: bool, silence: Silence | None = None) -> Iterator[Tell]:
    """Show progress as a status line on a terminal, as occasional lines elsewhere, or not at all if `silent`."""
    from rich.console import Console

    console = Console(stderr=True)
    if silent:
        yield lambda done, total, what: None
    elif console.is_terminal:
        with console.status(title) as status:
            yield lambda done, total, what: status.update(_said(done, total, what))
    else:
        with _lines(title, silence) as tell:
            yield tell


def _said(done: int, total: int, what: str) -> str:
    return f"{done}/{total}  {what}" if total else what


@contextmanager
def _lines(now: str, silence: Silence | None) -> Iterator[Tell]:
    """Print the current phase every `PATIENCE_S` if it has changed, and a heartbeat if it has not."""
    over = Event()

    def tell(done: int, total: int, what: str) -> None:
        nonlocal now
        now = _said(done, total, what)

    def say() -> None:
        said = ""
        while not over.wait(PATIENCE_S):
            if (found := now) != said:
                typer.echo(found, err=True)
                heartbeat.reset()
            said = found

    heartbeat = Heartbeat(lambda: now, partial(typer.echo, err=True), silence)
    watch = Thread(target=say, name="progress", daemon=True)
    watch.start()
    try:
        with heartbeat:
            yield tell
    finally:
        over.set()
        watch.join()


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
