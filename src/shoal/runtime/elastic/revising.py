"""The members of an elastic run adopt the newest `Revision` of its settings at every meeting."""

from __future__ import annotations

from typing import Any

from shoal.job import Job
from shoal.runtime.elastic.decision import Decision
from shoal.runtime.elastic.layout import MemberContext
from shoal.runtime.elastic.reports import MemberProgress, Reports
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.reporting import Report
from shoal.runtime.loop.settings import Revision


def first_revision(job: Job, run_options: RunOptions) -> Revision:
    """The revision with which a worker begins."""
    return run_options.revision or Revision.of(job)


class Reviser:
    """One member's part in revising the run's settings, over all epochs."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member

    def completed(self, progress: MemberProgress) -> MemberProgress:
        """`progress` with this member's revision, for its report."""
        return progress

    def agree[HeldT](self, reports: Reports[HeldT]) -> Reports[HeldT]:
        """Adopt the revision that follows from `reports`. Returns them as they are under that revision."""
        return reports

    def begin(self, decision: Decision[Any]) -> None:
        """`decision` has been carried out, and its workers begin to train."""

    def poll(self) -> None:
        """Ask for a meeting if the settings should change."""

    def observe(self, report: Report) -> None:
        """Called with each `report` that is shown to the user."""
