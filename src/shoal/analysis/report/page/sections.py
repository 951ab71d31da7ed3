"""The text and tables of a run's page."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from xml.etree.ElementTree import Element

from shoal.analysis.report.page.content import Flow, Told
from shoal.analysis.report.page.element import note, table, tag
from shoal.analysis.report.page.islands import between_islands
from shoal.analysis.report.tables import share_bar
from shoal.runtime.launch.log_reader import UNKNOWN as UNKNOWN_WORLD
from shoal.utils.text import Bar, Table, clock, nats, plural, size

MOST_ROWS = 100
UNKNOWN = "–"
MEMORY = ("planned memory", "peak memory")
"""The last columns of the table of workers."""


def head(told: Told) -> Element:
    """The run's name, status and main figures."""
    run, summary = told.measured, told.summary
    status = run.status if run.status != "unknown" else "killed, or still running"
    title = tag("h1", str(run.job.get("name", "a run")), " ", tag("small", status, class_=f"status {status}"))
    where = f"{run.folder} · {run.world}, {_clock_of(told)} times · cluster {run.cluster_name}"
    steps, held_out, epoch = told.steps, told.held_out, told.epochs.current
    done, of = max(steps.ended, default=-1) + 1, run.job.get("run.steps")
    tiles = [
        ("steps", f"{done:,}" + (f" of {of:,}" if isinstance(of, int) else "")),
        ("time", clock(steps.time_s)),
        ("a step", _or_unknown(told.step_s)),
        ("workers", str(len(told.workers if epoch is None else epoch.members))),
        ("training loss", nats(steps.loss(steps.with_loss[-1]) if steps.with_loss else None)),
        ("held-out loss", nats(held_out[max(held_out)] if held_out else None)),
        ("sent", size(told.sent_bytes)),
    ]
    failures = [
        tag("p", tag("b", str(failure.get("peer", ""))), f": {failure.get('text', '')}", class_="failure")
        for failure in summary.get("failures") or ()
        if isinstance(failure, dict)
    ]
    shown = tag("dl", *(tag("div", tag("dt", name), tag("dd", figure)) for name, figure in tiles))
    return tag("header", title, note(where), *failures, shown)


def links(told: Told) -> Element:
    """Bytes per link: between islands if there are several, then between workers."""
    far = between_islands(told.prepared.cluster, told.flows)
    parts = [_flows("from island", far)] if far else []
    if told.unplaced_bytes:
        parts.append(tag("p", f"NCCL or Gloo collectives sent {size(told.unplaced_bytes)} more, over unknown links."))
    near = _flows("from worker", told.flows)
    return tag(
        "div", *parts, tag("details", tag("summary", f"between workers ({plural(len(told.flows), 'link')})"), near)
    )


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
    return table(Table(("", f"predicted ({found.source})", _clock_of(told), "ratio"), cells))


def workers(told: Told, *, slowest_first: bool = False) -> Table:
    """Each worker's step time and its breakdown, and its planned and peak memory."""
    cluster, loads = told.prepared.cluster, told.prediction.loads if told.prediction else {}
    peak, steps = told.measured.memory, {peer: told.step_of(peer) for peer in told.workers}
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
        yield size(peak[peer]) if peer in peak else UNKNOWN

    order = sorted(steps, key=lambda peer: -(steps[peer] or 0.0)) if slowest_first else steps
    found = Table(("worker", "a step", "computing", "exposed communication", *MEMORY), [[*row(p)] for p in order])
    return found if peak else found.without(MEMORY[1])


def happened(told: Told) -> Element:
    """Membership changes, failures and other unusual events."""
    rows = [(clock(h.at), h.kind, _some(h.who), _fields(h.fields)) for h in told.happened]
    events = Table(("at", "event", "logged by", ""), rows).first(MOST_ROWS)
    return table(events) if rows else note("Nothing out of the ordinary.")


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
    return "simulated" if run.simulated else "logged" if run.world == UNKNOWN_WORLD else "measured"


def _some(names: Sequence[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


def _fields(fields: Mapping[str, Any]) -> str:
    def text(value: Any) -> str:
        return _some([str(each) for each in value]) if isinstance(value, list) else str(value)

    return ", ".join(f"{key} {text(value)}" for key, value in fields.items() if value not in ([], {}, None, ""))[:500]
