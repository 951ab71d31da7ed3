"""A worker's state across membership epochs, and the description of one epoch."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path
from typing import Any

from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.privacy.noise import Budget, Ledger
from shoal.core.state.best import Best
from shoal.core.world import Peer, World
from shoal.job import Job
from shoal.runtime.loop.attendance import Attendance
from shoal.runtime.loop.chat import Mailbox
from shoal.runtime.loop.divergence import DivergenceCheck
from shoal.runtime.loop.early_stopping import is_last_step
from shoal.runtime.loop.folder import RunFolder
from shoal.runtime.loop.log_exchange import SharedLogs
from shoal.runtime.loop.reporting import Activity, Report
from shoal.runtime.loop.weights import Weights
from shoal.runtime.step.meter import Tally
from shoal.runtime.step.setup import Executor, Parts


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions:
    """The arguments of the entry point `work`, and `executor`, which it selects for each epoch's plan.

    Args:
        background: entered for each attempt, for tasks that answer other members.
        shared_code: names of the user's code that one member can run for all. Without such a member they wait.
        runs_shared_code: this member can.
    """

    executor: Callable[[World, Job, Plan], Executor]
    folder: RunFolder | None
    resume: bool
    tell: Callable[[Report], None]
    show_activity: Callable[[Activity], None]
    should_stop: Callable[[], bool]
    last_step: int | None
    saves: Collection[int] | None
    cluster: Cluster | None
    weights: Weights
    check_plan: Callable[[Plan], None]
    logs: SharedLogs | None
    ledger: Ledger | None
    mailbox: Mailbox | None
    serve: bool
    local_workers: Collection[Peer] | None
    byte_s: float
    drops_steps: bool = False
    background: Callable[[], AbstractContextManager[object]] = nullcontext
    shared_code: tuple[str, ...] = ()
    runs_shared_code: bool = True


@dataclass(frozen=True, slots=True)
class Evaluated:
    """This worker's sums over an evaluation's first `batches`: the loss, its weight, and any prediction counts."""

    batches: int = 0
    sums: Sequence[float] = ()

    def plus(self, other: Evaluated) -> Evaluated:
        sums = [a + b for a, b in zip_longest(self.sums, other.sums, fillvalue=0.0)]
        return Evaluated(max(self.batches, other.batches), sums)


@dataclass(slots=True, kw_only=True)
class History:
    """A worker's progress over all epochs. Steps are counted as completed ones; -1 means never.

    Args:
        first: the step at which this worker began.
        reported_step: the last step after which reports, evaluation and checkpoint were completed.
        since: losses since the last report.
        reporting: losses of a report that is still under way.
        baseline: the part of the initial model's evaluation that this worker did before others joined it.
        best: with ``run.keep_best``; all members of an epoch have the same.
        unsaved: a checkpoint was interrupted.
        save_problem: why the newest checkpoint has failed, if it has.
        budget: its privacy budget, in a run with differential privacy.
        exhausted: too few members have any budget left, so the run is over.
        finished: this member holds the final model of a run whose members have separate folders.
        code_owners: the present members that run `RunOptions.shared_code`.
        thawed, named: parameters and peers that have been warned about.
    """

    reported_at: float
    done: int = 0
    first: int = -1
    reported_step: int = 0
    evaluated: int = -1
    baseline: Evaluated = field(default_factory=Evaluated)
    best: Best | None = None
    saved: int = -1
    unsaved: bool = False
    save_problem: str = ""
    since: Tally = field(default_factory=Tally)
    reporting: Tally = field(default_factory=Tally)
    train_loss: float | None = None
    eval_loss: float | None = None
    checkpoint: str | None = None
    budget: Budget | None = None
    exhausted: bool = False
    finished: bool = False
    code_owners: tuple[Peer, ...] = ()
    attendance: Attendance = field(default_factory=Attendance)
    divergence: DivergenceCheck = field(default_factory=DivergenceCheck)
    thawed: set[str] = field(default_factory=set[str])
    named: set[str] = field(default_factory=set[str])

    @property
    def has_baseline(self) -> bool:
        """Whether the initial model has been evaluated, and no step is done."""
        return self.done == self.evaluated == 0

    def is_at_end(self, job: Job) -> bool:
        """Whether no step is left to do."""
        return is_last_step(job, self.done, self.best)

    @contextmanager
    def untimed(self, world: World) -> Iterator[None]:
        """Exclude the time in this context from the throughput of the next report."""
        began = world.now()
        try:
            yield
        finally:
            self.reported_at += world.now() - began

    def record_checkpoint(self, step: int, result: Path | str, tell: Callable[[Report], None]) -> None:
        """Report a checkpoint's folder, or why there is none. Consecutive failures are reported once."""
        if isinstance(result, Path):
            self.checkpoint = str(result)
            self.save_problem = ""
            tell(Report(kind="checkpoint", fields={"step": step, "path": str(result)}))
            return
        if result != self.save_problem:
            text = f"no checkpoint: {result}; training goes on, but free some disk space there"
            tell(Report(kind="unsaved", fields={"step": step, "text": text}))
        self.save_problem = result

    def interrupted(self) -> None:
        """A failure has ended whatever was under way."""
        self.evaluated = self.saved = -1
        self.since.add(self.reporting.loss, self.reporting.weight, self.reporting.seconds)
        self.reporting = Tally()


@dataclass(frozen=True, slots=True, kw_only=True)
class Epoch:
    """What a worker trains with until the membership changes.

    Args:
        world: its peers are those of `plan`; spares are not among them.
        begins: the first step that this worker computes; the others do the earlier ones without it.
        report_pending, checkpoint_pending: a failure interrupted the work after the last step, or a checkpoint.
        saves_last: write the last checkpoint even if this worker has done no step.
        idle: the run has finished, and all these members have evaluated and saved its model.
        baseline: evaluate the pretrained model before the first step.
        baseline_from: the batches of that evaluation which a member has done already.
        progress: the fraction of an exact step's progress that each step is expected to make.
        note: shown to the user when the epoch begins.
        fields: added to the report that announces the epoch.
    """

    world: World
    plan: Plan
    parts: Parts
    begins: int = 0
    report_pending: bool = False
    checkpoint_pending: bool = False
    baseline: bool = False
    baseline_from: int = 0
    saves_last: bool = False
    idle: bool = False
    progress: float = 1.0
    note: str = ""
    fields: Mapping[str, Any] = field(default_factory=dict[str, Any])
