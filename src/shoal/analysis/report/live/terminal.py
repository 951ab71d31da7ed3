"""A run in a terminal: its own progress display, made from what it has written down, with its workers below."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, cast, get_args

from rich.console import Console, Group
from rich.table import Table
from rich.text import Text

from shoal.analysis.report.explaining import cause_text
from shoal.analysis.report.live.following import Follower
from shoal.analysis.report.live.watching import looks
from shoal.analysis.report.page.content import Told
from shoal.analysis.report.progress import Display, JsonLines, Live, Plain, Progress
from shoal.analysis.report.summary import Summary
from shoal.runtime.launch.log_reader import Tail
from shoal.runtime.worker import Report
from shoal.runtime.worker.reporting import Kind
from shoal.utils.text import clock
from shoal.utils.units import show_share

MOST_WORKERS, MOST_CAUSES = 12, 3
"""That a terminal has room for: the slowest, and what was waited for most."""


def watch_text(follower: Follower, *, as_json: bool = False, console: Console | None = None) -> None:
    """Show a run until it has ended, and then its summary.

    Raises:
        KeyboardInterrupt: somebody presses Ctrl-C.
    """
    progress, console, reports = Progress(), console or Console(), Tail(follower.folder.metrics)
    for report in _new(reports):
        _tell(report, progress)
    shown: Display = Plain(progress, console)
    if as_json:
        shown = JsonLines(progress)
    elif console.is_terminal:
        shown = _Watched(progress, console, follower)
    with shown:
        _tell(_start(follower.told, progress.step), progress, shown)
        if follower.told.going:
            for _ in looks(follower):
                for report in _new(reports):
                    _tell(report, progress, shown)
                if not follower.told.going:
                    break
    summary = Summary.read(follower.folder)
    if as_json:
        JsonLines(progress).write({"kind": "summary", **follower.told.summary})
    elif summary is None:
        console.print("killed: it has left no summary")
    else:
        console.print("\n".join(summary.lines()), markup=False, highlight=False, soft_wrap=True)


class _Watched(Live):
    def __init__(self, progress: Progress, console: Console, follower: Follower) -> None:
        self._follower = follower
        super().__init__(progress, console)

    def _render(self) -> Group:
        told = self._follower.told
        return Group(super()._render(), *_causes(told), _workers(told))


def _causes(told: Told) -> Iterator[Text]:
    if isinstance(told.why, str):
        return
    total = sum(cause.seconds for cause in told.why.causes) or 1.0
    most = [f"{cause_text(c)} {show_share(c.seconds / total)}" for c in told.why.causes[:MOST_CAUSES]]
    yield Text(f"waited for  {', '.join(most)}")


def _workers(told: Told) -> Table:
    """The slowest first."""
    drawn = Table("worker", "a step", "computing", "messages, and not computing", box=None, padding=(0, 2, 0, 0))
    workers = sorted(told.figures.workers.items(), key=lambda found: -found[1].step_s)
    for peer, worker in workers[:MOST_WORKERS]:
        spent = ("–" if seconds is None else clock(seconds) for seconds in (worker.computing_s, worker.exposed_s))
        drawn.add_row(Text(peer), clock(worker.step_s), *spent)
    if len(workers) > MOST_WORKERS:
        drawn.add_row(f"and {len(workers) - MOST_WORKERS} more")
    return drawn


def _tell(report: Report, progress: Progress, shown: Callable[[Report], None] = lambda report: None) -> None:
    with suppress(KeyError):  # a line of another version
        progress(report)
        shown(report)


def _new(reports: Tail) -> Iterator[Report]:
    for line in reports.read()[0]:
        if line.get("kind") in get_args(Kind):
            yield Report(kind=cast(Kind, line.pop("kind")), fields=line)


def _start(told: Told, step: int) -> Report:
    """What the run said at its beginning, as if it were `step`: what is left is reckoned from there."""
    prepared = told.prepared
    fields: Mapping[str, Any] = {
        "peers": list(told.measured.peers),
        "steps": prepared.job.run.steps,
        "first_step": step,
        "parameters": sum(piece.numel for spec in prepared.plan.blocks for piece in spec.slices),
        "tokens_per_step": prepared.job.batch.size * prepared.plan.tokens_per_sample,
    }
    return Report(kind="start", fields=dict(fields))
