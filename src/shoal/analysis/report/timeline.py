"""A run's timeline: all workers' spans and events in one file for Perfetto (ui.perfetto.dev)."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from shoal import cluster as clusters
from shoal.analysis.explain.clocks import Clock, clocks, on_one_clock
from shoal.errors import UserError
from shoal.processes.logs import last_session, read_events, read_spans
from shoal.runtime.worker import RunFolder
from shoal.utils.files import write_whole
from shoal.utils.text import clock, to_json
from shoal.utils.trace import Span, timeline

SPAN_LIMIT = 1_000_000
"""Spans in one timeline, divided evenly among the workers; viewers cannot handle more."""
HIDDEN = frozenset({"take", "digest"})
"""Events that only a replay needs; there may be one per message."""


def write_timeline(folder: RunFolder, peers: Sequence[str], *, simulated: bool = False) -> Path:
    """Merge the logs of `peers` into ``timeline.json``, atomically, and return its path.

    Missing logs and torn lines are skipped, so a failed run has a timeline too. ``otherData`` counts the spans that
    were dropped because of a limit, and gives the correction of each worker's clock, as ``shoal explain`` makes it.

    Args:
        simulated: the workers had one virtual clock, which needs no correction.
    """
    spans, dropped, limit = dict[str, list[Span]](), {}, SPAN_LIMIT // max(1, len(peers))
    for peer in sorted(peers):
        found, lost = read_spans(folder.spans(peer))
        spans[peer] = found[:limit]
        if missing := lost + max(0, len(found) - limit):
            dropped[peer] = missing
    logs = last_session({peer: read_events(folder.events(peer)) for peer in sorted(peers)})
    shown = [event for events in logs.values() for event in events if event.kind not in HIDDEN]
    active = {peer: own for peer, own in spans.items() if own}
    corrections = {} if simulated or len(active) < 2 else _clocks(folder, active)
    spans |= {peer: on_one_clock(spans[peer], correction) for peer, correction in corrections.items()}
    shown = [replace(e, at=corrections[e.peer].common(e.at)) if e.peer in corrections else e for e in shown]
    out = timeline((span for own in spans.values() for span in own), shown)
    out["traceEvents"] += _labels(out["traceEvents"], corrections)
    about = {"dropped spans": dropped, "clocks": {peer: _to_json(each) for peer, each in corrections.items()}}
    if any(about.values()):
        out["otherData"] = {key: value for key, value in about.items() if value}
    write_whole(folder.timeline, to_json(out))
    return folder.timeline


def _clocks(folder: RunFolder, spans: Mapping[str, Sequence[Span]]) -> dict[str, Clock]:
    with suppress(UserError, OSError, LookupError):  # the cluster file may be missing, or lack these workers
        return clocks(spans, clusters.load(folder.cluster).seconds)
    return clocks(spans, lambda source, target, nbytes: 0.0)


def _to_json(correction: Clock) -> dict[str, Any]:
    """A time t in the worker's log is shown at t + offset_s + drift × t."""
    if not math.isfinite(correction.error_s):
        return {"aligned": False}
    figures = {"offset_s": correction.offset_s, "drift": correction.rate - 1.0, "error_s": correction.error_s}
    return {"aligned": True, **figures}


def _labels(events: Sequence[Mapping[str, Any]], corrections: Mapping[str, Clock]) -> list[dict[str, Any]]:
    """What a viewer shows beside each worker's name."""
    pids = {e["args"]["name"]: e["pid"] for e in events if e["ph"] == "M" and e["name"] == "process_name"}
    return [
        {"ph": "M", "pid": pids[peer], "tid": 0, "name": "process_labels", "args": {"labels": _label(correction)}}
        for peer, correction in corrections.items()
    ]


def _label(correction: Clock) -> str:
    if not math.isfinite(correction.error_s):
        return "clock not aligned"
    if correction == Clock():
        return "reference clock"
    return f"clock moved by {correction.offset_s:+.3g} s ± {clock(correction.error_s)}"
