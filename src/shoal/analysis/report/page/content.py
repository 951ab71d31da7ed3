"""Collects everything that a run's page shows from the run's folder."""

from __future__ import annotations

import gc
import statistics
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

from shoal.analysis.explain.causes import Cause, causes_of, critical_path_of
from shoal.analysis.explain.elastic import remote_totals
from shoal.analysis.explain.epochs import Epoch, epochs_of, last_trained, waiting_for
from shoal.analysis.explain.graph import Piece
from shoal.analysis.explain.recorded import Recorded, mean_step, recorded, recorded_locally
from shoal.analysis.predict.step import at_once
from shoal.analysis.report.compare import Figures, Worker, figures
from shoal.analysis.report.history import History, Totals
from shoal.analysis.report.journal import current_summary
from shoal.analysis.report.measured import RUNNING, Measured, logs_of, summarise
from shoal.analysis.report.memory import Excess, above_plan
from shoal.analysis.report.metrics import Reported
from shoal.analysis.report.page.events import Happening, unusual_events
from shoal.analysis.report.page.membership import MembershipChange, membership_changes
from shoal.analysis.steps import StepTable
from shoal.cluster import Cluster, Link
from shoal.core.plan import Prediction
from shoal.errors import ShoalError, UserError
from shoal.preparation.prepare import Prepared
from shoal.processes.log_reader import Logs
from shoal.roster.club import ClubMember, club_members
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.worker import RunFolder
from shoal.utils.trace import Event, Span


@dataclass(frozen=True, slots=True, kw_only=True)
class Flow:
    """The traffic from one worker to another. `use`: the utilisation of its link, including other traffic that shares
    it; None if the cluster has no such link."""

    source: str
    target: str
    nbytes: int
    use: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Why:
    """The critical `path` through the steps of `run`, and its causes; both are empty if something is `missing`."""

    run: Recorded
    path: Sequence[Piece] = ()
    causes: Sequence[Cause] = ()
    missing: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Epochs:
    """The membership of an elastic run.

    Args:
        current: the last epoch.
        first_step: of the epoch that the figures of a pooled run cover: earlier ones had other stages.
        waiting: why the members are not training; empty if they are.
    """

    current: Epoch | None = None
    first_step: int = 0
    waiting: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Told:
    """The content of a run's page.

    Args:
        figures: over the steps that `why` covers, or else all timed steps from `epochs.first_step` on.
        summary: the contents of ``summary.json``; empty unless the newest session has written it.
        recent: `figures`, `flows` and `why` cover only the newest steps.
        history: what the terminal has shown in all sessions. What comes from the workers' logs is of the newest.
        returns, revisions: the ``returned`` and ``revised`` events of all sessions, each once.
        club: what a member of a hosted run knows of all machines; empty for any other run.
        flows: largest first.
        unplaced_bytes: sent by NCCL or Gloo collectives, which do not name recipients.
        why: the critical path analysis, or the reason why there is none.
        prediction: of a step, from the plan or by formula.
    """

    prepared: Prepared
    measured: Measured
    figures: Figures
    summary: Mapping[str, Any]
    steps: StepTable
    recent: bool
    history: History
    returns: Sequence[Event] = ()
    revisions: Sequence[Event] = ()
    flows: Sequence[Flow]
    unplaced_bytes: int
    why: Why | str
    prediction: Prediction | None
    happened: Sequence[Happening]
    changes: Sequence[MembershipChange] = ()
    above_plan: Excess = field(default_factory=dict)
    epochs: Epochs = Epochs()
    club: Sequence[ClubMember] = ()

    @property
    def going(self) -> bool:
        """Whether the run is in progress."""
        return self.measured.status == RUNNING

    @property
    def is_live(self) -> bool:
        """Whether `history` follows a terminal that is showing the run now."""
        return self.going and bool(self.history.heard_at)

    @property
    def reported(self) -> Reported:
        return self.history.reported

    @property
    def held_out(self) -> Mapping[int, float]:
        """Steps done → held-out loss."""
        return self.reported.held_out or ({} if self.going else self.measured.held_out)

    @property
    def done(self) -> int:
        """The number of steps that have been completed. The logs of a killed run reach further than its reports."""
        shown = self.history.progress.steps_done
        if self.is_live or (self.summary and self.history.heard_at):
            return shown
        return max(shown, max(self.steps.ended, default=-1) + 1)

    @property
    def total_steps(self) -> int:
        return self.history.progress.steps or self.prepared.job.run.steps

    @property
    def session(self) -> Totals:
        """The totals of the newest session; from the workers' logs if it has reported none."""
        totals = self.history.session(ticking=self.going and not self.measured.simulated)
        if self.history.heard_at:
            return totals
        logged_bytes = sum(flow.nbytes for flow in self.flows) + self.unplaced_bytes
        return Totals(totals.seconds or self.steps.time_s, totals.sent_bytes or logged_bytes, totals.received_bytes)

    @property
    def workers(self) -> list[str]:
        """All workers that have taken part, this machine's first."""
        members = () if self.epochs.current is None else self.epochs.current.members
        return list(dict.fromkeys([*self.measured.peers, *sorted({*self.figures.workers, *members})]))

    @property
    def step_s(self) -> float | None:
        """The mean step time over workers; of uninterrupted steps if the run has been analysed."""
        if run := _analysed(self.why):
            return run.step_s
        means = [mean for peer in self.measured.peers if (mean := self.step_of(peer)) is not None]
        return statistics.fmean(means) if means else None

    def step_of(self, peer: str) -> float | None:
        """The mean of this worker's timed steps, or of those that have been analysed."""
        if (run := _analysed(self.why)) and peer in run.ends:
            return mean_step({peer: run.ends[peer]}, run.steps)
        if peer not in self.measured.timed:
            return self.figures.workers[peer].step_s if peer in self.figures.workers else None
        steps = self.measured.timed[peer].values()
        return statistics.fmean(step.seconds for step in steps) if steps else None


def _analysed(why: Why | str) -> Recorded | None:
    return None if isinstance(why, str) or why.missing else why.run


@contextmanager
def _without_gc() -> Iterator[None]:
    """Scanning millions of spans for garbage would take as long as reading them."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def gather(folder: RunFolder) -> Told:
    """Read a run, however it ended.

    Raises:
        UserError: `folder` is not a run folder.
    """
    with _without_gc():
        logs = logs_of(folder)
        return put_together(logs, StepTable(logs.events), history_of(logs.prepared), predicted(logs.prepared))


def history_of(prepared: Prepared) -> History:
    model = prepared.job.model
    return History(prepared.folder, pretrained=bool(model.pretrained or model.weights), task=model.task)


def revise(history: History, logs: Logs) -> None:
    """Take the number of steps from a revision in the newest session that no progress report has followed yet."""
    for event in logs.lasting("revised")[-1:]:
        match event.fields:
            case {"step": int(step), "steps": int(steps)} if step >= history.progress.reported_step:
                if history.progress.started is not None and event in logs.events[event.peer]:
                    history.progress.steps = steps


@_without_gc()
def put_together(logs: Logs, steps: StepTable, history: History, prediction: Prediction | None) -> Told:
    """The page's content. `steps` is complete even if `logs` is not; `prediction` is that of the run's first plan."""
    folder, prepared, epochs = logs.folder, logs.prepared, epochs_of(logs)
    measured, epoch, first = summarise(folder, logs, history.reported), last_trained(epochs, logs), 0
    since = max(0.0, min(logs.since.values()))
    seconds = _covered(measured) * (steps.time_s - since)
    if epoch is not None and epoch.number is not None:
        first, placement = epoch.steps.start, epoch.placement
        timed = {
            peer: {n: step for n, step in own.items() if n in epoch.steps[1:] and peer in epoch.members}
            for peer, own in measured.timed.items()
        }
        measured, prediction = replace(measured, timed=timed), placement.plan.prediction if placement else None
        if placement is not None and logs.open:
            prepared = replace(prepared, plan=placement.plan, cluster=placement.cluster)
    elif any({*each.members} != {*prepared.plan.peers} for each in epochs):
        prediction = None
    flows, unplaced = _flows(logs.spans, prepared.cluster, seconds)
    why = _why(logs)
    revise(history, logs)
    analysed = _analysed(why)
    timed_steps = measured.timed_steps & {*analysed.steps} if analysed else ()
    return Told(
        prepared=prepared,
        measured=measured,
        figures=_with_remote(figures(measured, timed_steps or measured.timed_steps), logs),
        summary=current_summary(folder, logs.summary(), max(steps.ended, default=-1) + 1),
        steps=steps,
        recent=since > 0.0,
        history=history,
        returns=logs.lasting("returned"),
        revisions=logs.lasting("revised"),
        flows=flows,
        unplaced_bytes=unplaced,
        why=why,
        prediction=prediction,
        happened=list(unusual_events(logs.events)),
        changes=membership_changes(logs.events),
        above_plan=above_plan(logs.prepared, measured.memory),
        epochs=Epochs(current=epochs[-1] if epochs else None, first_step=first, waiting=waiting_for(logs)),
        club=club_in(folder),
    )


def club_in(folder: RunFolder) -> Sequence[ClubMember]:
    return club_members(NetworkFolder(folder.root))


def _with_remote(found: Figures, logs: Logs) -> Figures:
    """Add the totals that members on other machines have reported."""
    remote = {
        peer: Worker(
            step_s=spent.step_s,
            computing_s=spent.computing_s,
            exposed_s=min(sum(spent.waiting_s.values()), max(0.0, spent.step_s - spent.computing_s)),
        )
        for peer, spent in remote_totals(logs).items()
    }
    return replace(found, workers={**found.workers, **remote})


def _why(logs: Logs) -> Why | str:
    try:
        run = recorded(logs.folder, logs)
    except UserError as error:
        if logs.open:
            with suppress(UserError):  # the lanes of this machine's workers can still be drawn
                return Why(run=recorded_locally(logs), missing=error.problem)
        return error.problem
    path = critical_path_of(run)
    return Why(run=run, path=path, causes=causes_of(path, len(run.steps)))


def _covered(measured: Measured) -> float:
    """The fraction of steps that have spans; a long run keeps only some."""
    steps = [step for known in measured.timed.values() for step in known.values()]
    return sum(step.busy is not None for step in steps) / len(steps) if steps else 1.0


def _flows(spans: Mapping[str, Sequence[Span]], cluster: Cluster, seconds: float) -> tuple[list[Flow], int]:
    sums, unplaced = Counter[tuple[str, str]](), 0
    for source, found in spans.items():
        for span in found:
            if span.lane == "send" and isinstance(nbytes := span.args.get("bytes"), int):
                if "to" in span.args:
                    sums[source, str(span.args["to"])] += nbytes
                else:
                    unplaced += nbytes
    links = {pair: _link(cluster, *pair) for pair in sums}
    pipes = Counter[str]()
    for pair, link in links.items():
        if link is not None:
            pipes[link.pipe] += sums[pair]

    def use(link: Link | None) -> float | None:
        return pipes[link.pipe] / link.bandwidth_bytes_per_s / seconds if link is not None and seconds > 0 else None

    return [Flow(source=a, target=b, nbytes=n, use=use(links[a, b])) for (a, b), n in sums.most_common()], unplaced


def _link(cluster: Cluster, source: str, target: str) -> Link | None:
    """None if the cluster lacks this link or one of the workers."""
    with suppress(UserError, KeyError, ValueError):
        return cluster.link(source, target)
    return None


def predicted(prepared: Prepared) -> Prediction | None:
    with suppress(ShoalError):
        if prepared.plan.peers == prepared.workers:  # otherwise the plan is for other machines
            return at_once(prepared.job, prepared.cluster, prepared.plan)
    return None
