"""The parts of a run's page that are text and tables."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from xml.etree.ElementTree import Element

from shoal.analysis.report.explaining import LEAST, cause_text
from shoal.analysis.report.measured import UNKNOWN as UNKNOWN_WORLD
from shoal.analysis.report.page.content import Flow, Told, Why
from shoal.analysis.report.page.element import Content, bar, table, tag
from shoal.analysis.report.page.islands import between_islands
from shoal.utils.text import clock, count, nats, size
from shoal.utils.units import show_share

MOST_ROWS = 100
"""Of a table; what is left out is counted."""
UNKNOWN = "–"
LITTLE = 0.001
"""A share below which nobody cares how much it is."""


def head(told: Told) -> Element:
    """What was run, what came of it, and its figures."""
    run, summary = told.measured, told.summary
    status = run.status if run.status != "unknown" else "killed, or still running"
    title = tag("h1", str(run.job.get("name", "a run")), " ", tag("small", status, class_=f"status {status}"))
    where = f"{run.folder} · {run.world}, {_clock_of(told)} times · cluster {run.cluster_name}"
    steps, held_out = told.steps, told.held_out
    done, of = max(steps.ended, default=-1) + 1, run.job.get("run.steps")
    tiles = [
        ("steps", f"{done:,}" + (f" of {of:,}" if isinstance(of, int) else "")),
        ("time", clock(steps.time_s)),
        ("a step", _or_unknown(told.step_s)),
        ("workers", str(len(told.workers))),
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
    return tag("header", title, tag("p", where, class_="note"), *failures, shown)


def causes(why: Why) -> Element:
    """What a step waited for, the most first."""
    total = sum(cause.seconds for cause in why.causes) or 1.0
    rows = [
        (cause_text(cause), clock(cause.seconds), _share(cause.seconds / total))
        for cause in why.causes
        if cause.seconds >= LEAST * total
    ]
    if small := [cause.seconds for cause in why.causes if cause.seconds < LEAST * total]:
        rows.append(
            (f"{len(small)} more, each below {show_share(LEAST)}", clock(sum(small)), _share(sum(small) / total))
        )
    return _table(("was waited for", "of a step", "share"), rows)


def links(told: Told) -> Element:
    """Bytes by link: between islands where there are several, then between workers."""
    cluster = told.prepared.cluster
    far = between_islands(cluster, told.flows)
    parts = [_flows("from island", far)] if far else []
    if told.unplaced_bytes:
        parts.append(
            tag("p", f"{size(told.unplaced_bytes)} more went by collectives of an engine, which tells no links.")
        )
    near = _flows("from worker", told.flows)
    return tag("div", *parts, tag("details", tag("summary", f"between workers ({len(told.flows)} ways)"), near))


def predicted(told: Told) -> Element:
    """The prediction of a step beside what came of it."""
    found, real = told.prediction, told.figures
    if found is None:
        return tag(
            "p", "There is no formula for this job's plan and mixing; `shoal simulate` rehearses it.", class_="note"
        )
    loads = list(found.loads.values())
    rows = [("a step", found.step_s, told.step_s, clock)]
    if loads:
        rows += [
            ("computing, mean of workers", statistics.fmean(load.compute_s for load in loads), real.computing_s, clock),
            ("sent by a worker", statistics.fmean(load.sent_bytes for load in loads), real.sent_bytes, size),
        ]
    told_rows = [
        (name, show(a), UNKNOWN if b is None else show(b), UNKNOWN if b is None or not a else f"{b / a:.3g}")
        for name, a, b, show in rows
    ]
    return table(("", f"predicted ({found.source})", _clock_of(told), "ratio"), told_rows)


def workers(told: Told) -> Element:
    """What each worker did in a step, and the memory that it is planned to fill, and has filled."""
    cluster, loads = told.prepared.cluster, told.prediction.loads if told.prediction else {}
    filled = told.measured.memory
    steps = {peer: told.step_of(peer) for peer in told.workers}
    slowest = max((step_s for step_s in steps.values() if step_s), default=1.0)

    def row(peer: str) -> Iterator[Content]:
        worker, load = told.figures.workers.get(peer), loads.get(peer)
        device = cluster.device(peer) if peer in cluster.peers else None
        yield peer
        yield _or_unknown(steps[peer])
        for seconds in (worker.computing_s, worker.exposed_s) if worker else (None, None):
            yield UNKNOWN if seconds is None else bar(seconds / slowest, clock(seconds))
        has = device.memory_bytes if device else 0.0
        need = load.memory_bytes if load else 0.0
        yield (
            bar(need / has, f"{size(need)} of {size(has)}")
            if need and has
            else f"{UNKNOWN} of {size(has)}"
            if has
            else UNKNOWN
        )
        if filled:
            yield size(filled[peer]) if peer in filled else UNKNOWN

    names = ("worker", "a step", "computing", "messages, and not computing", "memory, planned")
    return _table((*names, "memory, at most") if filled else names, [tuple(row(peer)) for peer in told.workers])


def happened(told: Told) -> Element:
    """Who came, left or was lost, and what else was out of the ordinary."""
    rows = [(clock(h.at), h.kind, _some(h.who), _fields(h.fields)) for h in told.happened]
    return _table(("at", "what", "says", ""), rows) if rows else tag("p", "Nothing out of the ordinary.", class_="note")


def settings(title: str, found: Mapping[str, Any]) -> Element:
    return tag(
        "details", tag("summary", title), table(("key", "value"), [(key, str(value)) for key, value in found.items()])
    )


def _flows(title: str, flows: Sequence[Flow]) -> Element:
    rows = [(f.source, f.target, size(f.nbytes), UNKNOWN if f.use is None else _share(f.use)) for f in flows]
    return _table((title, "to", "bytes", "link in use"), rows)


def _table(names: Sequence[str], rows: Sequence[Sequence[Content]]) -> Element:
    shown = table(names, rows[:MOST_ROWS])
    if len(rows) > MOST_ROWS:
        return tag("div", shown, tag("p", f"and {count(len(rows) - MOST_ROWS)} more", class_="note"))
    return shown


def _or_unknown(seconds: float | None) -> str:
    return UNKNOWN if seconds is None else clock(seconds)


def _share(share: float) -> Element:
    return bar(share, show_share(share) if share >= LITTLE or not share else f"below {show_share(LITTLE)}")


def _clock_of(told: Told) -> str:
    """What its times are; a killed run in a renamed folder does not say."""
    run = told.measured
    return "simulated" if run.simulated else "logged" if run.world == UNKNOWN_WORLD else "measured"


def _some(names: Sequence[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


def _fields(fields: Mapping[str, Any]) -> str:
    def said(value: Any) -> str:
        return _some([str(each) for each in value]) if isinstance(value, list) else str(value)

    return ", ".join(f"{key} {said(value)}" for key, value in fields.items() if value not in ([], {}, None, ""))[:500]
