"""Each worker's peak memory, compared with the plan."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from shoal.core.plan import Plan
from shoal.preparation.prepare import Prepared
from shoal.runtime.worker import RunFolder
from shoal.utils.text import size
from shoal.utils.trace import Event

TOLERANCE = 0.05
"""A peak is reported if it exceeds the plan by more than this fraction."""
LEAST_BYTES = 500e6
"""Smaller peaks are not reported: the plan of a tiny model leaves out the libraries that a worker loads."""
MOST_NAMED = 3

Excess = Mapping[str, Mapping[str, float]]
"""Worker → its ``peak_bytes`` and ``planned_bytes``."""


def peak_memory(logs: Mapping[str, Sequence[Event]]) -> dict[str, int]:
    """Worker → its peak on the GPU, or else in main memory without what the process held before it loaded the model."""
    found: dict[str, int] = {}
    for peer, events in logs.items():
        for event in events:
            if event.kind == "memory":
                with suppress(KeyError, TypeError, ValueError):
                    fields = event.fields
                    taken = fields["device"] if "device" in fields else fields["host"] - fields["before"]
                    found[peer] = max(int(taken), found.get(peer, 0))
    return found


def above_plan(prepared: Prepared, peaks: Mapping[str, int]) -> Excess:
    """The workers that used clearly more memory than any of the run's plans gave them."""
    plans, found = _plans(prepared) if peaks else [], {}
    for peer, peak in peaks.items():
        planned = max((plan.planned_bytes(peer) for plan in plans if peer in plan.peers), default=0.0)
        if planned and peak > max((1 + TOLERANCE) * planned, LEAST_BYTES):
            found[peer] = {"peak_bytes": peak, "planned_bytes": planned}
    return found


def excess_lines(excess: Excess) -> list[str]:
    """A line per worker, the largest excess first."""
    rows = [(peer, each["peak_bytes"], each["planned_bytes"]) for peer, each in excess.items()]
    rows.sort(key=lambda row: row[2] - row[1])
    lines = [f"{peer} used {size(peak)}, more than the planned {size(planned)}" for peer, peak, planned in rows]
    more = len(lines) - MOST_NAMED
    return lines if more <= 1 else [*lines[:MOST_NAMED], f"{more} other workers used more than planned too"]


def _plans(prepared: Prepared) -> list[Plan]:
    """The plans of a pooled run's membership epochs, or else the run's only plan."""
    found = []
    for epoch in prepared.folder.epochs.glob("*"):
        with suppress(OSError, ValueError, LookupError, TypeError):
            found.append(Plan.from_json(RunFolder(epoch).plan.read_text(encoding="utf-8")))
    return found or [prepared.plan]
