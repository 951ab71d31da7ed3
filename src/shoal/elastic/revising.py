"""The members of an elastic run agree on one `Revision` of its settings at every meeting, before they decide.

An organiser's latest order wins. Among the revisions that a run has made itself, that of the furthest member wins,
because its schedule belongs to the model that goes on. All members get the same result from the same reports.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from shoal import job as jobs
from shoal.core.world import Peer
from shoal.elastic.decision import Decision
from shoal.elastic.layout import MemberContext
from shoal.elastic.reports import MemberProgress, Reports
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.stored import load_stored
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.folder import RunFolder
from shoal.runtime.loop.reporting import Report
from shoal.runtime.loop.settings import Revision, store, stored
from shoal.utils.files import write_whole
from shoal.utils.text import roughly

LONGEST_PAUSE_S = 900.0
SLOWEST = 10
"""Of the time between two steps, no more counts than `LONGEST_PAUSE_S` and this many times the one before. The rest
is taken for a machine's sleep."""
ASKING_SHARE = 0.01
"""A run asks to revise its steps at most once in this share of its time."""


def first_revision(job: Job, run_options: RunOptions) -> Revision:
    """The revision with which a worker begins. Until its run is first revised, that is its job's."""
    folder = _own_folder(run_options)
    known = run_options.revision or (folder and stored(Revision, folder.revision))
    if known is None:
        return Revision.of(job)
    is_revised = known.number or known.timed or run_options.take_order()
    return known if is_revised else replace(Revision.of(job), pace=known.pace)


def _own_folder(run_options: RunOptions) -> RunFolder | None:
    """The folder of a member of a hosted run. Workers that all share one are started from one job."""
    return None if run_options.local_workers is None else run_options.folder


def agreed_revision(progress: Mapping[Peer, MemberProgress], job: Job) -> Revision:
    """The revision of the members with this `progress`. It does not end before the furthest of them."""
    revisions = {peer: each.revision or Revision.of(job) for peer, each in progress.items()}

    def standing(peer: Peer) -> tuple[int, int, int, int, Peer]:
        own = revisions[peer]
        return own.end_order, own.pace.returns, own.pace.step, own.number, peer

    end = revisions[max(revisions, key=standing)]
    optimizer = max([end, *revisions.values()], key=lambda each: each.optimizer_order)
    pace = max([each.pace for each in revisions.values()], key=lambda each: (each.returns, each.step, each.seconds))
    done = max(progress[peer].seen_to for peer, each in revisions.items() if each.pace.returns == pace.returns)
    agreed = replace(end, lr=optimizer.lr, clip=optimizer.clip, optimizer_order=optimizer.optimizer_order, pace=pace)
    agreed = agreed.with_sessions(session for each in revisions.values() for session in each.pace.sessions)
    agreed = agreed.ending_at(max(agreed.steps_in_time(), done), job)
    number = max(each.number for each in revisions.values())
    is_known = any(each == agreed and each.number == number for each in revisions.values())
    return replace(agreed, number=number if is_known else number + 1)


def _under(revision: Revision, progress: MemberProgress) -> MemberProgress:
    """`progress` with `revision`. A member that has finished a shorter run is merely behind."""
    if progress.revision is not None and progress.revision.steps < revision.steps:
        progress = replace(progress, finished=False, restored=False, is_kept=False, settled=False, evaluation={})
    return replace(progress, revision=revision)


def describe(before: Revision, now: Revision) -> str:
    """What has changed for the user; empty if nothing has."""
    changes = list[str]()
    if now.steps != before.steps:
        changes.append(f"the run now ends after {now.steps:,} steps, not {before.steps:,}")
    if now.timed is not None and (changes or now.timed != before.timed):
        changes.append(f"it keeps to {roughly(now.timed.seconds)} of training")
    elif before.timed is not None and now.timed is None:
        changes.append("it no longer keeps to a time")
    if now.lr != before.lr:
        changes.append(f"optimizer.lr is now {now.lr:g}")
    if now.clip != before.clip:
        changes.append("gradients are no longer clipped" if now.clip is None else f"optimizer.clip is now {now.clip:g}")
    return "; ".join(changes)


class Reviser:
    """One member's part in revising the run's settings, over all epochs. While it trains, it also keeps the time."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._world = member.world
        self._history = member.history
        self._is_training = False
        self._is_leader = False
        self._counted_at = member.world.now()
        self._interval_s: float | None = None
        """The time that was last counted at once."""
        self._asks_from_s = 0.0
        """The training time from which this member may ask again to revise the steps."""
        self._has_asked = False
        self._has_noted_overrun = False
        self._written: Revision | None = None
        """The revision that the folder's job file is known to have."""

    def completed(self, progress: MemberProgress) -> MemberProgress:
        """`progress` with this member's revision, for its report. That includes what its user has ordered."""
        self._count()
        self._is_training = self._has_asked = False
        pace = self._history.revision.pace
        returns = progress.verdict.history.returns
        step = min(pace.step, returns.start) if len(returns.targets) > pace.returns else pace.step
        self._set_pace(step=max(self._history.done, step), returns=len(returns.targets))
        own = self._history.revision
        if (ordered := self._ordered()) != own:
            self._adopt(replace(ordered, number=own.number + 1))
        return _under(self._history.revision, replace(progress, revision=own))

    def agree[HeldT](self, reports: Reports[HeldT]) -> Reports[HeldT]:
        """Adopt the revision that follows from `reports`. Returns them as they are under that revision."""
        revision = agreed_revision({peer: report.progress for peer, report in reports.items()}, self._history.job)
        self._adopt(revision)
        return {peer: replace(report, progress=_under(revision, report.progress)) for peer, report in reports.items()}

    def begin(self, decision: Decision[Any]) -> None:
        """`decision` has been carried out, and its workers begin to train."""
        self._is_training = self._world.me in decision.active and not decision.lacking
        self._is_leader = self._world.me == decision.active[0]
        self._set_pace(step=decision.step)

    def poll(self) -> None:
        """Ask for a meeting if the settings should change."""
        self._count()
        revision = self._history.revision
        if self._has_asked:
            return
        if self._ordered() != revision:
            self._ask("an organiser changes the settings")
        elif self._is_training and revision.timed is not None:
            is_due = self._is_leader and revision.pace.seconds >= self._asks_from_s
            if is_due and revision.steps_in_time() != revision.steps:
                self._asks_from_s = revision.pace.seconds + ASKING_SHARE * revision.timed.seconds
                self._ask("the steps no longer fit the run's time")
            elif revision.overruns and not self._has_noted_overrun:
                self._has_noted_overrun = True
                times = f"{roughly(revision.expected_s)} instead of {roughly(revision.timed.seconds)}"
                self._member.note(f"with these members the run takes {times}; it shortens itself no further")

    def observe(self, report: Report) -> None:
        """Store the training time with each checkpoint."""
        if report.kind == "checkpoint":
            self._count()
            self._store()

    def _ask(self, reason: str) -> None:
        self._has_asked = True
        self._member.monitor.renew(reason)

    def _ordered(self) -> Revision:
        order = self._member.run_options.take_order()
        revision = self._history.revision
        return revision if order is None else revision.ordered(order, self._history.job)

    def _set_pace(self, **values: int) -> None:
        revision = self._history.revision
        self._history.record_revision(replace(revision, pace=replace(revision.pace, **values)))

    def _count(self) -> None:
        """Add the time of the latest steps, with any meeting before them."""
        history = self._history
        now = self._world.now()
        if not self._is_training:
            self._counted_at = now
        elif history.done > history.revision.pace.step:
            seconds = now - self._counted_at
            if self._interval_s is not None:
                seconds = min(seconds, LONGEST_PAUSE_S + SLOWEST * self._interval_s)
            ended = (self._member.run_options.run_clock or self._world.now)()
            revision = history.revision.trained_to(history.done, seconds)
            history.record_revision(revision.with_sessions([(max(0.0, ended - seconds), ended)]))
            self._interval_s = seconds
            self._counted_at = now

    def _adopt(self, revision: Revision) -> None:
        member = self._member
        history = self._history
        before = history.revision
        history.record_revision(revision)
        self._store()
        if revision == before:
            return
        if revision.steps > before.steps and (history.has_final_model or member.run_options.is_kept):
            history.record_extension()
        member.monitor.steps = revision.steps
        if member.supply is not None:
            member.supply.revise(history.job)
        step = revision.pace.step
        is_ordered = revision.end_order != before.end_order
        rise = revision.rise_since(before, step, history.job) if is_ordered and before.pace.step else ""
        text = "; ".join(filter(None, [describe(before, revision), rise]))
        self._has_noted_overrun = self._has_noted_overrun and not is_ordered
        self._world.event("revised", step=step, steps=revision.steps, number=revision.number, text=text)
        if text:
            member.note(text, step)

    def _store(self) -> None:
        """Write the revision, and have the run's job file follow it. On a full disk the next meeting tries again."""
        folder = _own_folder(self._member.run_options)
        revision = self._history.revision
        if folder is None:
            return
        with suppress(OSError, UserError):
            store(revision, folder.revision)
            if revision != self._written and folder.job.is_file():
                job = load_stored(folder.job)
                if Revision.of(job) != Revision.of(self._history.job):
                    write_whole(folder.job, jobs.dump(revision.applied_to(job)))
            self._written = revision
