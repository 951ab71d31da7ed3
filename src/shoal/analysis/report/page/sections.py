"""The text and tables of a run's page."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any
from xml.etree.ElementTree import Element

from shoal.analysis.report.memory import excess_lines
from shoal.analysis.report.page.content import Flow, Told
from shoal.analysis.report.page.element import note, table, tag
from shoal.analysis.report.page.islands import between_islands
from shoal.analysis.report.summary import verdict
from shoal.analysis.report.tables import share_bar
from shoal.core.state.checkpoint import committed
from shoal.core.tasks import described_task
from shoal.processes.log_reader import UNKNOWN as NOT_STORED
from shoal.utils.text import Bar, Table, clock, nats, plural, size, stopwatch

MOST_ROWS = 100
UNKNOWN = "–"
MEMORY = ("planned memory", "peak memory")
"""The last columns of the table of workers."""
WORLD_LABELS = {"open": "elastic run", "joined": "elastic run", "virtual": "one process"}
"""The stored names of worlds that are shown in other words."""


def head(told: Told) -> Element:
    """The run's name, status and main figures."""
    run, summary = told.measured, told.summary
    status = status_of(told)
    progress = told.history.progress
    session = told.session
    totals = told.history.earlier + session
    since = " since the last resume" if told.history.earlier.seconds else ""
    left_s = progress.time_left if told.is_live else None
    age_s = progress.step_age_s if told.is_live else None
    title = tag("h1", str(run.job.get("name", "a run")), " ", tag("small", status, class_=f"status {status}"))
    world = WORLD_LABELS.get(run.world, run.world)
    cluster = "" if run.cluster_name == "cluster" else f" · cluster {run.cluster_name}"  # the usual file's name
    where = f"{run.folder} · {world}, {_clock_of(told)} times{cluster}"
    epoch = told.epochs.current
    tiles = [
        _tile("steps", f"{told.done:,} of {told.total_steps:,}"),
        _tile("time", clock(totals.seconds), since and clock(session.seconds) + since),
        *([_tile("time left", stopwatch(left_s))] if left_s else []),
        _tile("a step", _or_unknown(told.step_s), "" if age_s is None else f"the last {stopwatch(age_s)} ago"),
        _tile("workers", str(len(told.workers if epoch is None else epoch.members))),
        *_learning_tiles(told),
        _tile("sent", size(totals.sent_bytes), since and size(session.sent_bytes) + since),
    ]
    failures = [
        tag("p", tag("b", str(failure.get("peer", ""))), f": {failure.get('text', '')}", class_="failure")
        for failure in summary.get("failures") or ()
        if isinstance(failure, dict)
    ]
    memory = [tag("p", tag("b", "Memory"), f": {line}", class_="warning") for line in excess_lines(told.above_plan)]
    return tag("header", title, note(where), *_state(told), *failures, *memory, tag("dl", *tiles))


def status_of(told: Told) -> str:
    """The status in the summary, or "running", "killed" or "not started"."""
    if told.measured.status != NOT_STORED:
        return told.measured.status
    return "killed" if told.done or told.history.heard_at else "not started"


def unfinished_text(told: Told) -> str:
    """How far a run got that has ended early, and how much of that is saved."""
    saved = committed(told.prepared.folder.checkpoints)
    kept = f"its newest checkpoint is at step {saved[-1]:,}" if saved else "it has no checkpoint"
    return f"{status_of(told)} after {plural(told.done, 'step')}; {kept}"


def _state(told: Told) -> Iterator[Element]:
    """What a run is doing, in the terminal's words, or how it has ended early."""
    progress = told.history.progress
    if told.is_live:
        delay = [": ", tag("b", progress.delay)] if progress.delay else []
        yield tag("p", progress.activity, *delay, class_="warning")
    elif status_of(told) in ("killed", "stopped", "failed"):
        yield tag("p", unfinished_text(told))


def returns(told: Told) -> list[str]:
    """A sentence for each of the latest returns to a checkpoint, and for each of the latest changes of the settings."""
    lines = []
    for event in told.returns[-MOST_ROWS:]:
        match event.fields:
            case {
                "number": number,
                "step": int(step),
                "to": int(to),
                "reason": reason,
                "rate": int() | float() as rate,
            }:
                target = f"the checkpoint at step {to:,}" if to else "the start"
                scaled = f" The learning rate is scaled by {rate:.3g} from there on." * (rate != 1)
                lines.append(f"Return {number}, from step {step:,} to {target}: {str(reason).rstrip('.')}.{scaled}")
    for event in told.revisions[-MOST_ROWS:]:
        match event.fields:
            case {"step": int(step), "text": text}:
                lines.append(f"Revised at step {step:,}: {str(text).rstrip('.')}.")
    return lines


def baseline_verdict(told: Told) -> str:
    """The latest loss against the corpus's n-gram baselines, in the summary's words; empty for a pretrained model."""
    progress = told.history.progress
    name, losses = ("held-out", told.held_out) if told.held_out else ("training", told.reported.training)
    text = "" if progress.pretrained or not losses else verdict(losses[max(losses)], progress.baselines)
    return text and f"The {name} loss is {text}."


def _tile(name: str, figure: str, remark: str = "") -> Element:
    return tag("div", tag("dt", name), tag("dd", figure, *([tag("small", remark)] if remark else [])))


def _learning_tiles(told: Told) -> Iterator[Element]:
    """The latest figures that the terminal showed, or before its first report the last step's loss."""
    reported, steps = told.reported, told.steps
    if objective := described_task(told.prepared.job.model.task).objective:
        yield _held_out_tile(objective, told.held_out, lambda loss: f"{0.0 - loss:.3g}")
        return
    if reported.training:
        *earlier, last = sorted(reported.training)
        first = max(earlier, default=0) + 1
        yield _tile("training loss", nats(reported.training[last]), f"steps {first:,} to {last:,}" * (first < last))
    else:
        yield _tile("training loss", nats(steps.loss(steps.with_loss[-1]) if steps.with_loss else None))
    yield _held_out_tile("loss", told.held_out, nats)
    if reported.held_out_accuracy:
        yield _held_out_tile("accuracy", reported.held_out_accuracy, "{:.1%}".format)


def _held_out_tile(name: str, values: Mapping[int, float], show: Callable[[float], str]) -> Element:
    before = f"{show(values[0])} before training" if 0 in values and len(values) > 1 else ""
    return _tile(f"held-out {name}", show(values[max(values)]) if values else UNKNOWN, before)


def links(told: Told, *, folded: bool) -> Element:
    """Bytes per link: between islands if there are several, then between workers, which may be `folded` away."""
    far = between_islands(told.prepared.cluster, told.flows)
    parts = [_flows("from island", far)] if far else []
    if told.unplaced_bytes:
        parts.append(tag("p", f"NCCL or Gloo collectives sent {size(told.unplaced_bytes)} more, over unknown links."))
    if told.flows:
        near, title = _flows("from worker", told.flows), f"between workers ({plural(len(told.flows), 'link')})"
        parts.append(tag("details", tag("summary", title), near) if folded else near)
    return tag("div", *parts)


def predicted(told: Told) -> Element:
    """The predicted step compared with the logged one."""
    found, real = told.prediction, told.figures
    if found is None:
        return note("There is no prediction for this run's plan and members; `shoal simulate` makes one.")
    rows = [("a step", found.step_s, told.step_s, clock)]
    if loads := [load for peer, load in found.loads.items() if peer in told.measured.peers]:
        rows += [
            ("computing, mean of workers", statistics.fmean(load.compute_s for load in loads), real.computing_s, clock),
            ("sent by a worker", statistics.fmean(load.sent_bytes for load in loads), real.sent_bytes, size),
        ]
    cells = [
        (name, show(a), UNKNOWN if b is None else show(b), UNKNOWN if b is None or not a else f"{b / a:.3g}")
        for name, a, b, show in rows
    ]
    return table(Table(("", f"predicted ({found.source_label})", _clock_of(told), "ratio"), cells))


def workers(told: Told, *, slowest_first: bool = False) -> Table:
    """Each worker's step time and its breakdown, and its planned and peak memory."""
    cluster, loads = told.prepared.cluster, told.prediction.loads if told.prediction else {}
    peak, steps = told.measured.memory, {peer: told.step_of(peer) for peer in told.workers}
    if (epoch := told.epochs.current) is not None:  # without former members of which nothing is known
        steps = {peer: step_s for peer, step_s in steps.items() if step_s or peer in (*epoch.members, *epoch.spares)}
    slowest = max((step_s for step_s in steps.values() if step_s), default=1.0)

    def row(peer: str) -> Iterator[str]:
        worker = told.figures.workers.get(peer)
        yield from (peer, _or_unknown(steps[peer]))
        for seconds in (worker.computing_s, worker.exposed_s) if worker else (None, None):
            yield UNKNOWN if seconds is None else Bar(clock(seconds), seconds / slowest)
        has = cluster.device(peer).memory_bytes if peer in cluster.peers else 0.0
        if has and peer in loads and (needs := loads[peer].memory_bytes):
            yield Bar(f"{size(needs)} of {size(has)}", needs / has)
        else:
            yield f"{UNKNOWN} of {size(has)}" if has else UNKNOWN
        yield size(peak[peer]) + ", above the plan" * (peer in told.above_plan) if peer in peak else UNKNOWN

    order = sorted(steps, key=lambda peer: -(steps[peer] or 0.0)) if slowest_first else steps
    found = Table(("worker", "a step", "computing", "exposed communication", *MEMORY), [[*row(p)] for p in order])
    return found if peak else found.without(MEMORY[1])


def settings(title: str, found: Mapping[str, Any]) -> Element:
    rows = [(key, str(value)) for key, value in found.items()]
    return tag("details", tag("summary", title), table(Table(("key", "value"), rows)))


def _flows(title: str, flows: Sequence[Flow]) -> Element:
    rows = [(f.source, f.target, size(f.nbytes), UNKNOWN if f.use is None else share_bar(f.use)) for f in flows]
    return table(Table((title, "to", "bytes", "link utilisation"), rows).first(MOST_ROWS))


def _or_unknown(seconds: float | None) -> str:
    return UNKNOWN if seconds is None else clock(seconds)


def _clock_of(told: Told) -> str:
    """The kind of the run's times; unknown for a killed run in a renamed folder."""
    run = told.measured
    return "simulated" if run.simulated else "logged" if run.world == NOT_STORED else "measured"
