"""``shoal watch`` in a terminal: the progress display, rebuilt from the run's files, and a table of workers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import get_args

from rich.console import Group
from rich.text import Text

from shoal.analysis.report.live.following import Follower
from shoal.analysis.report.live.watching import looks
from shoal.analysis.report.page import sections
from shoal.analysis.report.page.content import Epochs, Told
from shoal.analysis.report.progress import Display, JsonLines, Live, Plain, Progress, json_line
from shoal.analysis.report.summary import Summary
from shoal.analysis.report.tables import cause_table, layer_table
from shoal.runtime.loop.report_fields import PlanFields, StartFields
from shoal.runtime.loop.reporting import Kind
from shoal.runtime.processes.log_reader import Tail
from shoal.runtime.worker import Report
from shoal.utils.console import Console

MOST_WORKERS, MOST_CAUSES = 12, 3
"""Only the slowest workers and the largest causes fit into a terminal."""


def watch_text(follower: Follower, *, as_json: bool = False, console: Console | None = None) -> None:
    """Show a run until it has ended, and then its summary.

    Raises:
        KeyboardInterrupt: the user pressed Ctrl-C.
    """
    model = follower.told.prepared.job.model
    progress = Progress(pretrained=bool(model.pretrained or model.weights), task=model.task)
    console, reports = console or Console(), Tail(follower.folder.metrics)
    for report in _new(reports):
        _tell(report, progress)
    shown: Display = Plain(progress, console)
    if as_json:
        shown = JsonLines(progress)
    elif console.is_terminal:
        shown = _Watched(progress, console, follower)
    with shown:
        _tell(_start(follower.told, progress.step), progress, shown)
        _tell(placed := _placement(follower.told.epochs, progress), progress, shown)
        if follower.told.going:
            for _ in looks(follower):
                for report in _new(reports):
                    _tell(report, progress, shown)
                if _differs(now := _placement(follower.told.epochs, progress), placed):
                    _tell(placed := now, progress, shown)
                if not follower.told.going:
                    break
    summary = Summary.read(follower.folder)
    if as_json:
        json_line({"kind": "summary", **follower.told.summary})
    elif summary is None:
        console.print("killed: the run wrote no summary")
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


def _placement(epochs: Epochs, progress: Progress) -> Report | None:
    """The present plan of a pooled run, or why it waits, as the run itself reports it."""
    epoch = epochs.current
    if epochs.waiting:
        text = f"waiting for members: {epochs.waiting}"
        return Report(kind="waiting", fields={"step": progress.step, "steps": progress.steps, "text": text})
    if epoch is None or not epoch.layers:
        return None
    fields: PlanFields = {
        "step": progress.step,
        "steps": progress.steps,
        "epoch": epoch.number,
        "layers": epoch.layers,
        "spares": epoch.spares,
    }
    return Report(kind="plan", fields=fields)


def _differs(a: Report | None, b: Report | None) -> bool:
    return any((a and a.fields.get(key)) != (b and b.fields.get(key)) for key in ("epoch", "text"))


def _tell(report: Report | None, progress: Progress, shown: Callable[[Report], None] = lambda report: None) -> None:
    if report is not None:
        with suppress(KeyError):  # a line written by another version
            progress(report)
            shown(report)


def _new(reports: Tail) -> Iterator[Report]:
    for line in reports.read()[0]:
        if line.get("kind") in get_args(Kind):
            yield Report.unchecked(line.pop("kind"), line)


def _start(told: Told, step: int) -> Report:
    """The run's start report, as if the run began at `step`."""
    prepared, epoch = told.prepared, told.epochs.current
    fields: StartFields = {
        "peers": list(told.measured.peers if epoch is None else epoch.members),
        "steps": prepared.job.run.steps,
        "first_step": step,
        "parameters": sum(piece.numel for spec in prepared.plan.blocks for piece in spec.slices),
        "samples_per_step": prepared.job.batch.size,
        "tokens_per_step": prepared.job.batch.size * prepared.plan.tokens_per_sample,
    }
    return Report(kind="start", fields=fields)
