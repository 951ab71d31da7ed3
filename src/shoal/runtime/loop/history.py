"""A worker's progress over all membership epochs."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Any

from shoal.core.state import best, soundness
from shoal.core.state.best import Best
from shoal.core.world import Peer, World
from shoal.job import Job
from shoal.runtime.loop.attendance import Attendance
from shoal.runtime.loop.divergence import SoundnessWatch
from shoal.runtime.loop.early_stopping import is_last_step
from shoal.runtime.loop.lifecycle import Event, Lifecycle, Model, Signal, transition
from shoal.runtime.loop.reporting import Report
from shoal.runtime.loop.settings import Revision
from shoal.runtime.step.meter import Tally

RECENT_STEPS = 8


@dataclass(frozen=True, slots=True)
class Evaluated:
    """This worker's sums over an evaluation's first `batches`: the loss, its weight, and any prediction counts."""

    batches: int = 0
    sums: Sequence[float] = ()

    def plus(self, other: Evaluated) -> Evaluated:
        sums = [a + b for a, b in zip_longest(self.sums, other.sums, fillvalue=0.0)]
        return Evaluated(max(self.batches, other.batches), sums)


class ReportInterval:
    """The sums over the steps since the last progress report."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._began = world.now()
        self._tally = Tally()
        self._unconfirmed = Tally()
        """The sums of a report that is still under way."""
        self.last_loss: float | None = None
        """This worker's mean loss in the interval before."""
        self._recent = deque[Tally](maxlen=RECENT_STEPS)
        self.first_step = Tally()
        """The sums of this worker's first step with targets."""

    @property
    def recent_loss(self) -> float | None:
        """This worker's mean loss in its last few steps, whatever the interval."""
        return Tally(sum(step.loss for step in self._recent), sum(step.weight for step in self._recent)).mean()

    def forget_recent_loss(self) -> None:
        self._recent.clear()

    def add(self, step: Tally) -> None:
        self._recent.append(step)
        if not self.first_step.weight:
            self.first_step = step
        self._tally.add(step.loss, step.weight)
        self._tally.flops += step.flops
        self._tally.extra_flops += step.extra_flops
        self._tally.computing_s += step.computing_s

    def restart_clock(self) -> None:
        self._began = self._world.now()

    @contextmanager
    def untimed(self) -> Iterator[None]:
        """Exclude the time in this context from the throughput."""
        began = self._world.now()
        try:
            yield
        finally:
            self._began += self._world.now() - began

    def close(self) -> tuple[Tally, float]:
        """Begin the next interval. Returns the sums of this one, and when it began."""
        tally = self._tally
        began = self._began
        self.restart_clock()
        tally.seconds += self._began - began
        self.last_loss = tally.mean()
        self._tally = Tally()
        self._unconfirmed = tally
        return tally, began

    def confirm(self) -> None:
        """The report of the closed interval has been made."""
        self._unconfirmed = Tally()

    def reopen(self) -> None:
        """Leave the sums of an interrupted report to the next one."""
        self._tally.add(self._unconfirmed.loss, self._unconfirmed.weight, self._unconfirmed.seconds)
        self._unconfirmed = Tally()

    def discard_losses(self) -> None:
        self._tally.loss = 0.0
        self._tally.weight = 0.0


class History:
    """What has happened to a worker. Others read its attributes, and change them only through its methods.

    Steps are counted as completed ones.
    """

    def __init__(self, world: World, job: Job, revision: Revision, watch: SoundnessWatch) -> None:
        self._world = world
        self.watch = watch
        self.attendance = Attendance()
        self._warnings: set[tuple[str, str]] = set()
        self.revision = revision
        self.job = revision.applied_to(job)
        """The job under the present `revision`."""
        self.was_extended = False
        """Whether the run has got further steps after this worker had finished it."""
        self.peers: tuple[Peer, ...] = ()
        """The members of the last epoch that was announced to the user."""
        self.is_faulty = False
        """Whether the other members have set this one aside for its wrong results."""
        self._begin()

    def _begin(self) -> None:
        """Set what a return to a checkpoint begins anew."""
        self.lifecycle = Lifecycle()
        self.done = 0
        self.first = 0
        """The step at which this worker began."""
        self.reported_step = 0
        """The last step after which reports, evaluation and checkpoint were completed."""
        self.interval = ReportInterval(self._world)
        self.baseline = Evaluated()
        """The part of the initial model's evaluation that this worker did before others joined it."""
        self.eval_loss: float | None = None
        self.evaluation: Mapping[str, Any] = {}
        """In an elastic run, the fields of the last report of an evaluation."""
        self.unreached: Sequence[Peer] = ()
        """As in `Outcome`."""
        self.ended_by = ""
        """The host, if it has ended the elastic run for all members."""
        self.has_server = False
        """Whether another member of the last epoch keeps the run up after its last step."""
        self.best: Best | None = None
        """With ``run.keep_best``; all members of an epoch have the same."""
        self.checkpoint: str | None = None
        self.save_problem = ""
        """Why the newest checkpoint has failed, if it has."""
        self.save_was_interrupted = False
        self.error: Exception | None = None
        """A failure that is not the model's own. The worker stops as for Ctrl-C, and then raises it."""
        self.code_owners: tuple[Peer, ...] = ()
        """The present members that run `RunOptions.shared_code`."""
        self._evaluated_step: int | None = None
        self._saved_step: int | None = None
        self._result_step: int | None = None
        """The last step with which the run has finished. Its checkpoint stays a result if it is written again."""

    # ------------------------------------------------------------------------------------------------- the run's life

    def record(self, event: Event) -> None:
        self.lifecycle = transition(self.lifecycle, event)

    @property
    def has_final_model(self) -> bool:
        return self.lifecycle.model is Model.FINAL

    @property
    def is_at_end(self) -> bool:
        """Whether no step is left to do."""
        return is_last_step(self.job, self.done, self.best)

    @property
    def is_complete(self) -> bool:
        """Whether training is over, rather than stopped."""
        return self.is_at_end or self.lifecycle.budget_exhausted

    def record_revision(self, revision: Revision) -> None:
        if revision != self.revision:
            self.job = revision.applied_to(self.job)
        self.revision = revision

    def record_extension(self) -> None:
        """The run that this worker has finished has got further steps."""
        self.record(Signal.RUN_EXTENDED)
        self.was_extended = True

    def record_return(self) -> None:
        """This worker begins again, from the checkpoint that `watch` has gone back to."""
        self.was_extended = self.was_extended or self.has_final_model
        self._begin()

    def record_fault(self) -> None:
        self.is_faulty = True

    def record_failure(self) -> None:
        """A failure has ended whatever was under way."""
        self.outdate_evaluation()
        self.outdate_checkpoint()
        self.interval.reopen()

    def record_error(self, error: Exception) -> None:
        self.error = self.error or error

    def record_ending(self, host: Peer, unreached: Sequence[Peer]) -> None:
        self.ended_by = host
        self.unreached = unreached

    def record_servers(self, others: Collection[Peer]) -> None:
        self.has_server = bool(others)

    def record_hand_over(self, resumed: History) -> None:
        """This worker has resumed its finished run, with the history `resumed`, and has finished it again."""
        self.attendance = resumed.attendance
        self.has_server = resumed.has_server

    def record_peers(self, peers: tuple[Peer, ...]) -> None:
        self.peers = peers

    def record_code_owners(self, peers: Iterable[Peer]) -> None:
        self.code_owners = tuple(peers)

    def is_new_warning(self, kind: str, subject: str) -> bool:
        """True once for each peer or parameter that a kind of warning is about."""
        is_new = (kind, subject) not in self._warnings
        self._warnings.add((kind, subject))
        return is_new

    # ---------------------------------------------------------------------------------------------------------- steps

    def resume(self, step: int, meta: Mapping[str, Any]) -> None:
        """The checkpoint of `step` has been loaded, whose manifest has this metadata."""
        self.done = step
        self.reported_step = step
        self.best = best.in_meta(meta) if self.job.run.keep_best else None
        self.watch.restore(step, meta)
        if soundness.may_be_result(meta):
            self._result_step = step

    def meta_at(self, step: int) -> dict[str, Any]:
        """The metadata for the manifest of the checkpoint of `step`."""
        is_last = is_last_step(self.job, step, self.best) or self.lifecycle.budget_exhausted
        if is_last and not self.watch.is_alarmed:
            self._result_step = step
        finished_at = step if step == self._result_step else None
        return best.as_meta(self.best) | soundness.as_meta(self.watch.history, finished_at=finished_at)

    def record_start(self) -> None:
        """This worker's first epoch has begun."""
        self.first = self.done

    def record_step(self, count: int = 1) -> None:
        self.done += count

    def record_reports(self, step: int) -> None:
        """The periodic work up to `step` is complete."""
        self.reported_step = step

    def move_to(self, step: int) -> None:
        """A recovery or another member has determined the steps done."""
        self.done = step

    def restart_from(self, step: int) -> None:
        """The state after `step` steps has been divided anew among the members, perhaps rolling later steps back."""
        if step != self.done:
            self.interval.discard_losses()
        self.done = step
        self.outdate_evaluation()
        self.outdate_checkpoint()

    # ---------------------------------------------------------------------------------------------------- evaluations

    def is_evaluated(self, step: int) -> bool:
        return self._evaluated_step == step

    @property
    def has_baseline(self) -> bool:
        """Whether the initial model has been evaluated, and no step is done."""
        return self.done == 0 and self.is_evaluated(0)

    def record_partial_baseline(self, part: Evaluated) -> None:
        self.baseline = part

    @property
    def has_older_evaluation(self) -> bool:
        """Whether `eval_loss` is that of an earlier step."""
        return self.evaluation.get("step", self.done) != self.done

    def record_evaluation(self, step: int) -> None:
        """This worker has done its part of the evaluation after `step` steps."""
        self._evaluated_step = step
        self.baseline = Evaluated()

    def record_eval_loss(self, loss: float | None) -> None:
        self.eval_loss = loss

    def record_evaluation_report(self, fields: Mapping[str, Any]) -> None:
        self.evaluation = fields

    def record_best(self, best: Best | None) -> None:
        """The members have agreed on `best`."""
        self.best = best

    def outdate_evaluation(self) -> None:
        """The model or the members have changed, so the present step may be evaluated again."""
        self._evaluated_step = None

    # ---------------------------------------------------------------------------------------------------- checkpoints

    def is_saved(self, step: int) -> bool:
        return self._saved_step == step

    def record_save(self, step: int) -> None:
        """The checkpoint of `step` exists or has been begun."""
        self._saved_step = step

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

    def record_epoch_end(self, *, save_was_interrupted: bool) -> None:
        self.save_was_interrupted = save_was_interrupted

    def outdate_checkpoint(self) -> None:
        """The model or the members have changed, so the present step may be saved again."""
        self._saved_step = None
