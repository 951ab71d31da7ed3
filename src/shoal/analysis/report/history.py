"""A run over all its sessions: its journal, replayed through the `Progress` that the terminal uses."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, cast, get_args

from shoal.analysis.report.journal import SUMMARY, journal_path, reconstructed
from shoal.analysis.report.metrics import Reported
from shoal.analysis.report.progress import Progress
from shoal.processes.log_reader import Tail
from shoal.processes.logs import SESSION
from shoal.runtime.loop.reporting import Kind
from shoal.runtime.worker import Report, RunFolder

KINDS = frozenset(get_args(Kind))
CHUNK_BYTES = 1 << 22
"""A long journal is parsed in parts of this size."""


@dataclass(frozen=True, slots=True)
class Totals:
    """The time and traffic of one or more sessions. They include steps that were later abandoned."""

    seconds: float = 0.0
    sent_bytes: int = 0
    received_bytes: int = 0

    def __add__(self, other: Totals) -> Totals:
        return Totals(
            self.seconds + other.seconds, self.sent_bytes + other.sent_bytes, self.received_bytes + other.received_bytes
        )


class History:
    """What the terminal has shown of the run in `folder`. `refresh` reads new lines.

    Args:
        pretrained, task: as for `Progress`.
    """

    def __init__(self, folder: RunFolder, *, pretrained: bool = False, task: str = "") -> None:
        self.on_report: Callable[[Report], None] = lambda report: None
        """Called with each new report, after `progress` has received it."""
        self._pretrained = pretrained
        self._task = task
        self._file = Tail(journal_path(folder))
        self._replayed_at: float | None = None
        self._clear()
        if not self.refresh():
            for line in reconstructed(folder):
                self._add(line)

    def _clear(self) -> None:
        self.progress = Progress(clock=self._clock, pretrained=self._pretrained, task=self._task)
        """Of the newest session."""
        self.reported = Reported()
        self.earlier = Totals()
        """Of the sessions before the newest."""
        self.resumes: list[int] = []
        """The steps from which later sessions went on."""
        self.seconds: dict[int, float] = {}
        """The step of a progress report → the run's time until then."""
        self.heard_at = 0.0
        """The Unix time of the last line; 0 without a journal."""
        self._counted_at = 0.0
        self._has_trained = False
        self._is_resuming = False

    def refresh(self) -> bool:
        """Read new lines, and return whether there were any."""
        has_news = False
        while True:
            lines, replaced = self._file.read(CHUNK_BYTES)
            if not lines:
                return has_news
            if replaced:
                self._clear()
            has_news = True
            for line in lines:
                self._add(line)

    def session(self, *, ticking: bool = False) -> Totals:
        """The newest session's totals, up to its last line or, if its clock is still `ticking`, up to now."""
        progress = self.progress
        uncounted_s = (time.time() if ticking and self.heard_at else self.heard_at) - self._counted_at
        return Totals(progress.seconds + max(0.0, uncounted_s), progress.sent_bytes, progress.received_bytes)

    def _clock(self) -> float:
        return time.time() if self._replayed_at is None else self._replayed_at

    def _add(self, line: dict[str, Any]) -> None:
        """A malformed line is skipped."""
        with suppress(KeyError, TypeError, ValueError, AttributeError):
            at = self._replayed_at = float(line.pop("at", 0.0))
            kind = line.pop("kind")
            if kind == SESSION:
                self._begin_session(at)
            self.heard_at = at
            if kind == SUMMARY:
                self._end_session(line)
            elif kind in KINDS:
                self._tell(Report.unchecked(cast(Kind, kind), line))
        self._replayed_at = None

    def _begin_session(self, at: float) -> None:
        last = self.progress
        self.earlier += self.session()
        self.progress = Progress(
            clock=self._clock, pretrained=last.pretrained, task=last.task, step=last.steps_done, steps=last.steps
        )
        self._counted_at = at
        self._is_resuming = self._has_trained

    def _end_session(self, totals: dict[str, Any]) -> None:
        progress = self.progress
        progress.doing = None
        progress.step = int(totals["step"])
        progress.steps = int(totals.get("steps") or progress.steps)
        progress.seconds = float(totals["seconds"])
        progress.sent_bytes = int(totals["sent_bytes"])
        progress.received_bytes = int(totals["received_bytes"])
        self._counted_at = self.heard_at

    def _tell(self, report: Report) -> None:
        progress = self.progress
        step = progress.step
        seconds = progress.seconds
        self.reported.add(report.kind, report.fields)
        progress(report)
        if progress.step < step and report.kind != "step":
            self.reported.go_back(progress.step)
        if progress.seconds != seconds:
            self._counted_at = self.heard_at
        if report.kind == "step":
            self.seconds[progress.step] = self.earlier.seconds + self.session().seconds
        if report.kind in ("start", "step"):
            if self._is_resuming:
                self.resumes.append(report.fields.get("first_step", step))
            self._is_resuming = False
            self._has_trained = True
        self.on_report(report)
