"""Collects everything that a run's page shows from the run's folder."""

from __future__ import annotations

import gc
import json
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
from shoal.analysis.report.measured import RUNNING, Measured, logs_of, summarise
from shoal.analysis.report.memory import Excess, above_plan
from shoal.analysis.report.metrics import Reported, reported
from shoal.analysis.report.page.membership import MembershipChange, membership_changes
from shoal.analysis.steps import StepTable
from shoal.cluster import Cluster, Link
from shoal.core.plan import Prediction
from shoal.errors import ShoalError, UserError
from shoal.runtime.preparation.prepare import Prepared
from shoal.runtime.processes.log_reader import Logs, Tail
from shoal.runtime.roster.club import ClubMember, RunProgress, club_members
from shoal.runtime.roster.credentials import NetworkFolder
from shoal.runtime.worker import RunFolder
from shoal.utils.trace import Event, Span

ROUTINE = frozenset({"take", "digest", "decision", "step", "data", "start", "pace", "memory", "met", "peer-ended"})
"""Events that every run has; the page does not list them."""
SHOWN_ELSEWHERE = frozenset({"members", "epoch", "roles", "broken-off"})
"""Events that the sections on the plan and the membership present."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Flow:
    """The traffic from one worker to another. `use`: the utilisation of its link, including other traffic that shares
    it; None if the cluster has no such link."""

    source: str
    target: str
    nbytes: int
    use: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Happening:
    """An event, and the workers that logged it."""

    at: float
    kind: str
    who: tuple[str, ...]
    fields: Mapping[str, Any]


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
class Club:
    """What a member of a hosted run knows of all machines; empty for any other run."""

    members: Sequence[ClubMember] = ()
    progress: RunProgress | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Told:
    """The content of a run's page.

    Args:
        figures: over the steps that `why` covers, or else all timed steps from `epochs.first_step` on.
        summary: the contents of ``summary.json``; empty without one.
        recent: `figures`, `flows` and `why` cover only the newest steps.
        reported: the losses and accuracies that the terminal showed.
        held_out: steps done → held-out loss.
        sent_bytes: by all workers.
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
    reported: Reported = field(default_factory=Reported)
    held_out: Mapping[int, float]
    sent_bytes: int
    flows: Sequence[Flow]
    unplaced_bytes: int
    why: Why | str
    prediction: Prediction | None
    happened: Sequence[Happening]
    changes: Sequence[MembershipChange] = ()
    above_plan: Excess = field(default_factory=dict)
    epochs: Epochs = Epochs()
    club: Club = Club()

    @property
    def going(self) -> bool:
        """Whether the run is in progress."""
        return self.measured.status == RUNNING

    @property
    def done(self) -> int:
        """The number of steps that have been completed."""
        shown = self.club.progress.step if self.going and self.club.progress else 0  # a member on standby logs none
        return max(shown, max(self.steps.ended, default=-1) + 1)

    @property
    def left_s(self) -> float | None:
        """The time to the last step of a run that is in progress in real time, once that is known."""
        if not self.going or self.measured.simulated:
            return None
        if self.club.members:
            return self.club.progress and self.club.progress.left_s
        return self.step_s and self.step_s * max(0, self.prepared.job.run.steps - self.done)

    def final(self, key: str) -> float | None:
        """A number of the summary that the terminal showed; None unless that summary is of the newest step."""
        value = self.summary.get(key)
        current = not self.going and self.summary.get("step") == self.done
        return value if current and isinstance(value, int | float) else None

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
    """Read the newest session of a run, however it ended.

    Raises:
        UserError: `folder` is not a run folder.
    """
    with _without_gc():
        logs = logs_of(folder)
        steps = StepTable(logs.events)
        add_metrics(steps, logs, Tail(folder.metrics))
        return put_together(logs, steps, predicted(logs.prepared))


def add_metrics(steps: StepTable, logs: Logs, metrics: Tail) -> bool:
    """Add new lines of `metrics` where the event logs are not enough, and return whether there were any.

    A simulation writes its event logs at the end, and in a pooled run only the last stage logs losses.
    """
    if not any(logs.events.values()):
        return steps.add_metrics(metrics.read()[0])
    starts = [e.fields["step"] for log in logs.events.values() for e in log if e.kind == "epoch"] if logs.open else []
    return bool(starts) and steps.add_metrics(metrics.read()[0], since=min(starts))


@_without_gc()
def put_together(logs: Logs, steps: StepTable, prediction: Prediction | None) -> Told:
    """The page's content. `steps` is complete even if `logs` is not; `prediction` is that of the run's first plan."""
    folder, prepared, epochs = logs.folder, logs.prepared, epochs_of(logs)
    measured, epoch, first = summarise(folder, logs), last_trained(epochs, logs), 0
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
    shown, why = reported(folder), _why(logs)
    analysed = _analysed(why)
    timed_steps = measured.timed_steps & {*analysed.steps} if analysed else ()
    return Told(
        prepared=prepared,
        measured=measured,
        figures=_with_remote(figures(measured, timed_steps or measured.timed_steps), logs),
        summary=logs.summary(),
        steps=steps,
        recent=since > 0.0,
        reported=shown,
        held_out=measured.held_out,
        sent_bytes=max(shown.sent_bytes, sum(flow.nbytes for flow in flows) + unplaced),
        flows=flows,
        unplaced_bytes=unplaced,
        why=why,
        prediction=prediction,
        happened=list(_happened(logs.events)),
        changes=membership_changes(logs.events),
        above_plan=above_plan(logs.prepared, measured.memory),
        epochs=Epochs(current=epochs[-1] if epochs else None, first_step=first, waiting=waiting_for(logs)),
        club=club_in(folder),
    )


def club_in(folder: RunFolder) -> Club:
    network = NetworkFolder(folder.root)
    return Club(members=club_members(network), progress=RunProgress.read(network))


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


def _happened(logs: Mapping[str, Sequence[Event]]) -> Iterator[Happening]:
    """In order of time. An event that several workers logged alike appears once, with the earliest time."""
    found: dict[str, list[Event]] = {}
    hidden = ROUTINE | SHOWN_ELSEWHERE
    for event in sorted((e for events in logs.values() for e in events if e.kind not in hidden), key=lambda e: e.at):
        found.setdefault(json.dumps([event.kind, event.fields], sort_keys=True, default=str), []).append(event)
    for same in found.values():
        who = tuple(dict.fromkeys(event.peer for event in same))
        yield Happening(at=same[0].at, kind=same[0].kind, who=who, fields=same[0].fields)
