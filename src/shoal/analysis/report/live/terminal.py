"""``shoal watch`` in a terminal: the progress display, fed from the run's journal, and a table of workers."""

from __future__ import annotations

from collections.abc import Iterator

from rich.console import Group
from rich.text import Text

from shoal.analysis.report.live.following import Follower
from shoal.analysis.report.live.watching import looks
from shoal.analysis.report.page import sections
from shoal.analysis.report.page.content import Told
from shoal.analysis.report.progress import Display, JsonLines, Live, Plain, Progress, json_line
from shoal.analysis.report.summary import Summary
from shoal.analysis.report.tables import cause_table, layer_table
from shoal.runtime.loop.report_fields import PlanFields, StartFields
from shoal.runtime.worker import Report
from shoal.utils.console import Console

MOST_WORKERS, MOST_CAUSES = 12, 3
"""Only the slowest workers and the largest causes fit into a terminal."""


def watch_text(follower: Follower, *, as_json: bool = False, console: Console | None = None) -> None:
    """Show a run until it has ended, and then its summary.

    Raises:
        KeyboardInterrupt: the user pressed Ctrl-C.
    """
    history = follower.told.history
    progress = Progress(task=history.progress.task)
    console = console or Console()
    shown: Display = Plain(progress, console)
    if as_json:
        shown = JsonLines(progress)
    elif console.is_terminal:
        shown = _Watched(progress, console, follower)

    def show(report: Report) -> None:
        shown.progress = history.progress
        if report.kind != "activity":
            shown(report)

    with shown:
        for opening in (_start, _placement):
            if (report := opening(follower.told)) is not None:
                progress(report)
                shown(report)
        shown.progress = history.progress
        history.on_report = show
        polls = looks(follower.look)
        while follower.told.going:
            next(polls)
    summary = Summary.read(follower.folder) if follower.told.summary else None
    if as_json:
        json_line({"kind": "summary", **follower.told.summary})
    elif summary is None:
        console.print(sections.unfinished_text(follower.told), markup=False, highlight=False, soft_wrap=True)
    else:
        console.print("\n".join(summary.lines()), markup=False, highlight=False, soft_wrap=True)


class _Watched(Live):
    def __init__(self, progress: Progress, console: Console, follower: Follower) -> None:
        self._follower = follower
        super().__init__(progress, console)

    def _render(self) -> Group:
        return Group(super()._render(), *(Text(line, no_wrap=True) for line in _details(self._follower.told)))


def _details(told: Told) -> Iterator[str]:
    if not isinstance(told.why, str) and told.why.causes:
        largest = [f"{name} {share}" for name, _, share in cause_table(told.why.causes).rows[:MOST_CAUSES]]
        yield f"critical path  {', '.join(largest)}"
    yield from sections.workers(told, slowest_first=True).without(*sections.MEMORY).first(MOST_WORKERS).lines()
    if told.epochs.waiting:
        yield f"waiting for members: {told.epochs.waiting}"
    elif told.epochs.current is not None and told.epochs.current.layers:
        yield from layer_table(told.epochs.current).first(MOST_WORKERS).lines()


def _placement(told: Told) -> Report | None:
    """The present plan of a pooled run, or why it waits, as the run itself reports it."""
    epochs = told.epochs
    epoch = epochs.current
    if epochs.waiting:
        text = f"waiting for members: {epochs.waiting}"
        return Report(kind="waiting", fields={"step": told.done, "steps": told.total_steps, "text": text})
    if epoch is None or not epoch.layers:
        return None
    fields: PlanFields = {
        "step": told.done,
        "steps": told.total_steps,
        "epoch": epoch.number,
        "layers": epoch.layers,
        "spares": epoch.spares,
    }
    return Report(kind="plan", fields=fields)


def _start(told: Told) -> Report:
    """The run's start report, as if the run began at its present step."""
    prepared, epoch = told.prepared, told.epochs.current
    fields: StartFields = {
        "peers": list(told.measured.peers if epoch is None else epoch.members),
        "steps": told.total_steps,
        "first_step": told.done,
        "parameters": sum(piece.numel for spec in prepared.plan.blocks for piece in spec.slices),
        "samples_per_step": prepared.job.batch.size,
        "tokens_per_step": prepared.job.batch.size * prepared.plan.tokens_per_sample,
    }
    return Report(kind="start", fields=fields)
