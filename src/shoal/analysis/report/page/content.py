"""All that the page of a run shows, from the run's own files."""

from __future__ import annotations

import gc
import json
import statistics
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

from shoal.analysis.explain import Cause, Piece
from shoal.analysis.explain.causes import causes_of, graph_of
from shoal.analysis.explain.elastic import others
from shoal.analysis.explain.recorded import Recorded, recorded
from shoal.analysis.predict import at_once
from shoal.analysis.report.compare import Figures, Worker, figures
from shoal.analysis.report.measured import RUNNING, Measured, logs_of, reported, summarise
from shoal.analysis.report.page.steps import Steps
from shoal.cluster import Cluster, Link
from shoal.core.plan import Prediction
from shoal.errors import ShoalError, UserError
from shoal.runtime.launch.log_reader import Logs
from shoal.runtime.launch.prepare import Prepared
from shoal.runtime.worker import RunFolder
from shoal.utils.trace import Event, Span

QUIET = frozenset({"take", "digest", "decision", "step", "data", "start", "pace", "memory"})
"""Events of every run, many of them in every step."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Flow:
    """What went from one worker to another. `use`: the share of time for which its link, or what it shares with others,
    was needed at full speed; None where the cluster has no such link."""

    source: str
    target: str
    nbytes: int
    use: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Happening:
    """An event, and who logged it."""

    at: float
    kind: str
    who: tuple[str, ...]
    fields: Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Why:
    """Where the time went: `path` is what the end of the steps of `run` waited for."""

    run: Recorded
    path: Sequence[Piece]
    causes: Sequence[Cause]


@dataclass(frozen=True, slots=True, kw_only=True)
class Told:
    """A run.

    Args:
        figures: of all its timed steps.
        summary: as the run wrote it at its end; empty if it did not.
        steps: all of them.
        recent: `figures`, `flows` and `why` are of the newest steps only.
        held_out: step → held-out loss.
        sent_bytes: by all workers.
        flows: the largest first.
        unplaced_bytes: that were sent without a word of where to, by collectives of an engine.
        why: or in words why that is not known.
        prediction: of a step, from before the run or by the formula.
    """

    prepared: Prepared
    measured: Measured
    figures: Figures
    summary: Mapping[str, Any]
    steps: Steps
    recent: bool
    held_out: Mapping[int, float]
    sent_bytes: int
    flows: Sequence[Flow]
    unplaced_bytes: int
    why: Why | str
    prediction: Prediction | None
    happened: Sequence[Happening]

    @property
    def going(self) -> bool:
        """Does somebody work on it?"""
        return self.measured.status == RUNNING

    @property
    def workers(self) -> list[str]:
        """All who have taken part, this machine's first."""
        return list(dict.fromkeys([*self.measured.peers, *sorted(self.figures.workers)]))

    @property
    def step_s(self) -> float | None:
        """What a step took, a mean over workers; of steps in which nothing else was done where that is known."""
        if not isinstance(self.why, str):
            return self.why.run.step_s
        means = [mean for peer in self.measured.peers if (mean := self.step_of(peer)) is not None]
        return statistics.fmean(means) if means else None

    def step_of(self, peer: str) -> float | None:
        """What a step took this worker, a mean over all that are timed."""
        if peer not in self.measured.timed:
            return self.figures.workers[peer].step_s
        steps = self.measured.timed[peer].values()
        return statistics.fmean(step.seconds for step in steps) if steps else None


@contextmanager
def _all_kept() -> Iterator[None]:
    """No search for garbage among millions of spans, none of which is: it would take as long as reading them."""
    searches = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if searches:
            gc.enable()


def gather(folder: RunFolder) -> Told:
    """Read the newest session of a run, whatever became of it.

    Raises:
        UserError: `folder` is not the folder of a run.
    """
    with _all_kept():
        logs, steps = logs_of(folder), Steps()
        for events in logs.events.values():
            steps.add(events)
        return put_together(logs, steps, predicted(logs.prepared))


@_all_kept()
def put_together(logs: Logs, steps: Steps, prediction: Prediction | None) -> Told:
    """What `logs` tell, beside that of all `steps`."""
    folder, prepared = logs.folder, logs.prepared
    measured, why = summarise(folder, logs), _why(folder, logs)
    since = max(0.0, min(logs.since.values()))
    flows, unplaced = _flows(logs.spans, prepared.cluster, _covered(measured) * (steps.time_s - since))
    return Told(
        prepared=prepared,
        measured=measured,
        figures=_with_others(figures(measured, measured.timed_steps), logs),
        summary=_summary(folder),
        steps=steps,
        recent=since > 0.0,
        held_out=measured.held_out,
        sent_bytes=max(reported(folder)[1], sum(flow.nbytes for flow in flows) + unplaced),
        flows=flows,
        unplaced_bytes=unplaced,
        why=why,
        prediction=prediction,
        happened=list(_happened(logs.events)),
    )


def _with_others(found: Figures, logs: Logs) -> Figures:
    """In a run with friends, what members on other machines have told of themselves."""
    told = {
        peer: Worker(
            step_s=spent.step_s,
            computing_s=spent.computing_s,
            exposed_s=min(sum(spent.waiting_s.values()), max(0.0, spent.step_s - spent.computing_s)),
        )
        for peer, spent in others(logs).items()
    }
    return replace(found, workers={**found.workers, **told})


def _why(folder: RunFolder, logs: Logs) -> Why | str:
    try:
        run = recorded(folder, logs)
    except UserError as error:
        return error.problem
    path, steps = graph_of(run).critical_path(*run.window), run.steps[-1] - run.steps[0] + 1
    return Why(run=run, path=path, causes=causes_of(path, steps))


def _summary(folder: RunFolder) -> Mapping[str, Any]:
    with suppress(OSError, ValueError):
        found = json.loads(folder.summary.read_text(encoding="utf-8"))
        if isinstance(found, dict):
            return found
    return {}


def _covered(measured: Measured) -> float:
    """The share of steps of which spans tell: those of a long run are thinned out."""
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
    """None where the cluster has no way, or one of them came from elsewhere."""
    with suppress(UserError, KeyError, ValueError):
        return cluster.link(source, target)
    return None


def predicted(prepared: Prepared) -> Prediction | None:
    with suppress(ShoalError):
        if prepared.plan.peers == prepared.workers:  # otherwise the plan is of other machines
            return at_once(prepared.job, prepared.cluster, prepared.plan)
    return None


def _happened(logs: Mapping[str, Sequence[Event]]) -> Iterator[Happening]:
    """By time; what several workers logged in the same words is told once, with the first time."""
    found: dict[str, list[Event]] = {}
    for event in sorted((e for events in logs.values() for e in events if e.kind not in QUIET), key=lambda e: e.at):
        found.setdefault(json.dumps([event.kind, event.fields], sort_keys=True, default=str), []).append(event)
    for same in found.values():
        who = tuple(dict.fromkeys(event.peer for event in same))
        yield Happening(at=same[0].at, kind=same[0].kind, who=who, fields=same[0].fields)
