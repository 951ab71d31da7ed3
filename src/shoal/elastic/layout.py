"""The interface between the controller of an elastic run and its *layout*, which holds and moves the training state.

There are two. `replicas` continue in place after a failure, and `stages` roll back to the latest whole state.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

from shoal.core.plan import Plan
from shoal.core.world import Peer, World
from shoal.data import Leases
from shoal.elastic.decision import Decision, LayoutRules
from shoal.elastic.forecast import EpochForecast
from shoal.elastic.last_holder import LastHolder
from shoal.elastic.monitor import Monitor
from shoal.elastic.notices import LeaderNotice, Notices
from shoal.elastic.reports import MemberReport, Reports
from shoal.elastic.shards.supply import Supply
from shoal.errors import PeerError
from shoal.job import Job
from shoal.planners.sync import traits_of
from shoal.runtime.loop.checkpointing import OnSaved, Saver
from shoal.runtime.loop.epoch import Epoch, RunOptions
from shoal.runtime.loop.history import History
from shoal.runtime.loop.reporting import Kind, Outcome, Report
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.setup import Parts
from shoal.utils import registry


def is_pooled(job: Job) -> bool:
    """Whether an elastic run of `job` replans at each change. It does unless every member holds the whole model and
    the survivors of a failure can keep synchronising without rolling back."""
    whole = getattr(registry.load("planners", job.plan.name), "whole", False)
    return not whole or not all(traits_of(part).reforms for part in job.by_mixing)


@dataclass(slots=True, kw_only=True)
class MemberContext:
    """The objects that one worker's controller shares with its layout.

    Args:
        plan: the run's initial plan.
        supply: None unless the members exchange the shards of a corpus.
        shows_wait: the user sees what this member waits for, until another report replaces that.
    """

    world: World
    plan: Plan
    run_options: RunOptions
    history: History
    monitor: Monitor
    notices: Notices
    last_holder: LastHolder
    supply: Supply | None = None
    shows_wait: bool = False

    @property
    def job(self) -> Job:
        """The job under the present revision of the settings."""
        return self.history.job

    def tell(self, report: Report) -> None:
        self.shows_wait = report.kind == "waiting"
        self.run_options.tell(report)

    def note(self, text: str, step: int | None = None) -> None:
        """Show a line to the user, by default at this member's step."""
        self.tell(Report(kind="note", fields={"step": self.history.done if step is None else step, "text": text}))

    def show_wait(self, text: str, step: int | None = None) -> None:
        step = self.history.done if step is None else step
        self.tell(Report(kind="waiting", fields={"step": step, "steps": self.job.run.steps, "text": text}))


@dataclass(frozen=True, slots=True)
class Idle:
    """An epoch in which no member trains.

    Args:
        lacking: as in `Decision`.
        is_finished: the run has no steps left, so this member waits only to keep it up.
        is_over: nothing is left to wait for.
    """

    lacking: str = ""
    is_finished: bool = False
    is_over: bool = False


class ElasticLayout[HeldT, OrderT](ABC):
    """One member's training state, and its moves from one epoch to the next.

    `last` is the parts of this member's previous epoch, if it keeps them.
    """

    held_type: type[HeldT]
    order_type: type[OrderT]
    rules: LayoutRules[HeldT, OrderT]
    """The layout's decision logic, which `prepare` sets at the latest."""
    is_sharded = False
    """Whether a worker may hold state that no other has, so that it must hand it over before it leaves."""
    meeting_deadline_s: float | None = None
    """The deadline for a report or a decision; by default ``run.wait_deadline``."""
    forwarded: tuple[Kind, ...] = ("step", "eval", "sample")
    """The kinds of the leader's reports that are forwarded to the members without steps."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._world = member.world
        self._run_options = member.run_options
        self._history = member.history
        self.meeting_world = member.world
        """The world in which the members report and decide."""

    @property
    def _job(self) -> Job:
        return self._member.job

    @abstractmethod
    async def prepare(self, *, measures: bool) -> None:
        """Do the setup that needs no other member. With `measures`, nobody waits if this one times its device."""

    @abstractmethod
    async def report(self, last: Parts | None, common: MemberReport[Any]) -> MemberReport[HeldT]:
        """`common`, completed with this member's device and state."""

    def problem_with(self, last: Parts | None, report: MemberReport[HeldT]) -> str:
        """Why another member's `report` does not fit this run; empty if it does."""
        return ""

    def rival_holders(self, reports: Reports[HeldT]) -> list[Peer]:
        """The members that have another final model than the one that the others are to get."""
        return []

    def drawn_samples(self, reports: Reports[HeldT]) -> Leases:
        """The samples that the members have taken, unless they keep a fixed order."""
        return Leases()

    def addendum(self, reports: Reports[HeldT]) -> HeldT | None:
        """The state that `report` has left out, if these `reports` show that it is needed; otherwise None. Either all
        members have an addendum, or none."""
        return None

    def completed(self, reports: Reports[HeldT], addenda: Reports[HeldT]) -> Reports[HeldT]:
        """`reports` with each member's `addendum`."""
        return reports

    def mask_suspect_reports(self, reports: Reports[HeldT]) -> Reports[HeldT]:
        """`reports` without what a faulty member may have spoilt. All members must get the same result."""
        return reports

    def reviewed(self, reports: Reports[HeldT], decision: Decision[OrderT]) -> Decision[OrderT]:
        """`decision`, or one in which the members wait instead. Either all members wait, or none."""
        return decision

    @abstractmethod
    async def move(
        self, last: Parts | None, reports: Reports[HeldT], decision: Decision[OrderT], decider: Peer
    ) -> Epoch | Idle | None:
        """Carry out `decision`. Returns this member's epoch, or None if the others train without it.

        Raises:
            UserError: the others train a different job.
            NotAdmitted: no present member has the model.
            BadMessage: the decision of `decider` does not fit the reports.
        """

    @abstractmethod
    def forecast(self, reports: Reports[HeldT], decision: Decision[OrderT]) -> EpochForecast | None:
        """The predictions for the epoch that `move` has begun; None if neither speeds nor links could change
        `decision`."""

    def bypassed(self) -> None:
        """Called at the beginning of an epoch that bypasses this member."""

    @abstractmethod
    async def follow(self, last: Parts | None, notice: LeaderNotice) -> None:
        """Act on a notice of the members that train."""

    def poll(self) -> None:
        """Called between steps, and now and then while this member takes none."""

    def watching(self) -> AbstractContextManager[object]:
        """As in `Membership`, like the methods below."""
        return nullcontext()

    async def before_step(self) -> None:
        pass

    def reported(self, report: Report) -> None:
        pass

    @abstractmethod
    def saver(self, epoch: Epoch, on_saved: OnSaved) -> Saver | None: ...

    @abstractmethod
    def stopping(self, epoch: Epoch, before: Stopping | None) -> Stopping: ...

    @abstractmethod
    async def share_result(self) -> None: ...

    @abstractmethod
    def leave(self, parts: Parts | None, *, over: bool) -> None:
        """Called when an epoch ends without a failure. `parts` is None if this member has taken no steps in it."""

    def may_repeat(self, error: PeerError) -> bool:
        return False

    @abstractmethod
    async def recover(self, last: Parts | None, error: PeerError) -> None: ...

    def leader(self) -> Peer | None:
        """The first of the peers that train; None while they are getting ready."""
        return self._world.members.leader

    def outcome(self, outcome: Outcome) -> Outcome:
        return outcome
