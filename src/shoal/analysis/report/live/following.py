"""Follows a run's growing files and keeps the content of its page up to date."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Literal

from shoal.analysis.report.history import History
from shoal.analysis.report.journal import is_running, journal_path
from shoal.analysis.report.measured import logs_of
from shoal.analysis.report.page.content import Told, club_in, history_of, predicted, put_together, revise
from shoal.analysis.steps import StepTable
from shoal.errors import UserError
from shoal.processes.log_reader import LASTING
from shoal.processes.logs import SESSION
from shoal.runtime.worker import RunFolder

MOST_SPANS = 24_000
"""Spans, over all workers, that are kept while a run is in progress."""

News = Literal["all", "steps", "clock", "nothing"]
"""What has changed; with "clock", only figures that depend on the time of day."""


def has_begun(folder: RunFolder) -> bool:
    has_files = journal_path(folder).exists() or folder.summary.exists() or any(folder.root.glob("events/*.jsonl"))
    return has_files or is_running(folder)


class Follower:
    """The page content of the run in `folder`: `told`, which `look` updates.

    While the run is in progress only the newest spans are read, so figures from spans cover the newest steps. After its
    end everything is read, as for a report.

    Args:
        find: returns the newest run, for `look_at_newest`.

    Raises:
        UserError: `folder` is not a run folder.
    """

    def __init__(self, folder: RunFolder, find: Callable[[], RunFolder] | None = None) -> None:
        self._find = find or (lambda: folder)
        self._begin(folder)

    def look_at_newest(self, *, closely: bool = False) -> News:
        """As `look`, but once the run has ended, a newer one takes its place."""
        with suppress(UserError, FileNotFoundError):  # a folder is still being prepared, or has been removed
            if not self.told.going and (newest := self._find()) != self.folder and has_begun(newest):
                self._begin(newest)
                return "all"
            return self.look(closely=closely)
        return "nothing"

    def look(self, *, closely: bool = False) -> News:
        """Read new lines, and return which part of `told` has changed.

        Args:
            closely: also analyse the spans, which takes longer.
        """
        going = is_running(self.folder)
        events = self._logs.refresh()
        if going != self.told.going or self._files != _stamps(self.folder) or any(e.kind == SESSION for e in events):
            self._begin(self.folder, self.told.history)
            return "all"
        self._steps.add(events)
        news = self.told.history.refresh() or bool(events)
        if closely and (news or self._unseen):
            self._logs.forget()
            self._unseen = False
            self.told = put_together(self._logs, self._steps, self.told.history, self._prediction)
            return "all"
        self._unseen |= news
        if any(event.kind in LASTING for event in events):
            self.told = replace(
                self.told, returns=self._logs.lasting("returned"), revisions=self._logs.lasting("revised")
            )
            revise(self.told.history, self._logs)
        if (club := club_in(self.folder)) != self.told.club:
            self.told = replace(self.told, club=club)
            return "steps"
        if news:
            return "steps"
        return "clock" if self.told.is_live else "nothing"

    def _begin(self, folder: RunFolder, history: History | None = None) -> None:
        """Read the newest session's logs anew. Of a journal that `history` follows, only new lines are read."""
        files = _stamps(folder)
        logs = logs_of(folder, most_spans=MOST_SPANS if is_running(folder) else None)
        self.folder = folder
        self._files = files
        self._logs = logs
        self._unseen = False
        self._prediction = predicted(logs.prepared)
        self._steps = StepTable(logs.events)
        logs.forget()
        if history is None or not journal_path(folder).exists():
            history = history_of(logs.prepared)
        history.refresh()
        self.told: Told = put_together(logs, self._steps, history, self._prediction)


def _stamps(folder: RunFolder) -> list[int]:
    """Modification times that change when the run is restarted and when it ends."""
    return [_written(path) for path in (folder.job, folder.summary)]


def _written(path: Path) -> int:
    with suppress(FileNotFoundError):
        return path.stat().st_mtime_ns
    return 0
