"""Follows a run's growing files and keeps the content of its page up to date."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Literal

from shoal.analysis.report.measured import logs_of
from shoal.analysis.report.metrics import reported
from shoal.analysis.report.page.content import Told, add_metrics, club_in, predicted, put_together
from shoal.analysis.steps import StepTable
from shoal.runtime.processes.log_reader import Tail
from shoal.runtime.processes.logs import SESSION
from shoal.runtime.roster.active_runs import is_going_on
from shoal.runtime.worker import RunFolder

MOST_SPANS = 24_000
"""Spans, over all workers, that are kept while a run is in progress."""

News = Literal["all", "steps", "nothing"]

SUMMARY_POLLS = 10
"""A run that has ended counts as killed if it has no summary after this many polls."""


class Follower:
    """The page content of the run in `folder`: `told`, which `look` updates.

    While the run is in progress only the newest spans are read, so figures from spans cover the newest steps. After its
    end everything is read, as for a report.

    Raises:
        UserError: `folder` is not a run folder.
    """

    def __init__(self, folder: RunFolder) -> None:
        self.folder = folder
        self._begin()

    def look(self, *, closely: bool = False) -> News:
        """Read new lines, and return which part of `told` has changed.

        Args:
            closely: also analyse the spans, which takes longer.
        """
        going = is_going_on(self.folder.root)
        self._silent = 0 if going or not self.told.going else self._silent + 1
        if self._files != self._stamps() or self._silent > SUMMARY_POLLS:
            self._begin()
            return "all"
        events = self._logs.refresh()
        if any(event.kind == SESSION for event in events):
            self._begin()
            return "all"
        self._steps.add(events)
        news = add_metrics(self._steps, self._logs, self._metrics) or bool(events)
        if closely and (news or self._unseen):
            self._logs.forget()
            self._unseen, self.told = False, self._put_together()
            return "all"
        self._unseen |= news
        if news:
            figures = reported(self.folder)
            sent = max(figures.sent_bytes, self.told.sent_bytes)
            self.told = replace(self.told, reported=figures, held_out=figures.held_out, sent_bytes=sent)
        if (club := club_in(self.folder)) != self.told.club:
            self.told = replace(self.told, club=club)
            return "steps"
        return "steps" if news else "nothing"

    def _begin(self) -> None:
        self._files, self._silent, self._unseen = self._stamps(), 0, False
        going = is_going_on(self.folder.root)
        self._logs = logs_of(self.folder, most_spans=MOST_SPANS if going else None)
        self._prediction = predicted(self._logs.prepared)
        self._steps, self._metrics = StepTable(self._logs.events), Tail(self.folder.metrics)
        add_metrics(self._steps, self._logs, self._metrics)
        self._logs.forget()
        self.told = self._put_together()

    def _put_together(self) -> Told:
        return put_together(self._logs, self._steps, self._prediction)

    def _stamps(self) -> list[int]:
        """Modification times that change when the run is restarted and when it ends."""
        return [_written(path) for path in (self.folder.job, self.folder.summary)]


def _written(path: Path) -> int:
    with suppress(FileNotFoundError):
        return path.stat().st_mtime_ns
    return 0
