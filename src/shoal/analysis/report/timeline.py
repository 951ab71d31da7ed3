"""A run's timeline: all workers' spans and events in one file for Perfetto (ui.perfetto.dev)."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from shoal.runtime.launch.logs import last_session, read_events, read_spans
from shoal.runtime.worker import RunFolder
from shoal.utils.files import write_whole
from shoal.utils.text import to_json
from shoal.utils.trace import timeline

SPAN_LIMIT = 1_000_000
"""Spans in one timeline, divided evenly among the workers; viewers cannot handle more."""
HIDDEN = frozenset({"take", "digest"})
"""Events that only a replay needs; there may be one per message."""


def write_timeline(folder: RunFolder, peers: Sequence[str]) -> Path:
    """Merge the logs of `peers` into ``timeline.json``, atomically, and return its path.

    Missing logs and torn lines are skipped, so a failed run has a timeline too. Spans that were dropped because of a
    limit are counted under ``otherData``.
    """
    spans, dropped, limit = [], {}, SPAN_LIMIT // max(1, len(peers))
    for peer in sorted(peers):
        found, lost = read_spans(folder.spans(peer))
        spans += found[:limit]
        if missing := lost + max(0, len(found) - limit):
            dropped[peer] = missing
    logs = last_session({peer: read_events(folder.events(peer)) for peer in sorted(peers)})
    shown = [event for events in logs.values() for event in events if event.kind not in HIDDEN]
    out = timeline(spans, shown)
    if dropped:
        out["otherData"] = {"dropped spans": dropped}
    write_whole(folder.timeline, to_json(out))
    return folder.timeline
