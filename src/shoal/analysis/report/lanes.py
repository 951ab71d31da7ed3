"""Each worker's timed steps with their breakdown from the spans: busy time per lane, and bytes sent and received.

Spans that overlap on a lane count once.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.analysis.steps import StepTable, covered
from shoal.club.time_accounting import BACKGROUND, COMPUTING
from shoal.processes.log_reader import Logs
from shoal.utils.intervals import Interval, common, union, within
from shoal.utils.text import plural
from shoal.utils.trace import Span

COMMUNICATING = ("send", "wait", "serve")
"""``serve`` sums the messages of a ring; in virtual time it lies within the span of the whole collective."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Busy:
    """Seconds of one step.

    Args:
        lanes: lane → its busy time.
        computing: passes and updates.
        hidden: communication that overlaps with computing.
        exposed: communication that does not.
    """

    lanes: Mapping[str, float]
    computing: float
    hidden: float
    exposed: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """One step of one worker. `busy` is None if no spans cover it; its bytes are then unknown too."""

    seconds: float
    busy: Busy | None
    sent_bytes: int
    received_bytes: int


def timed_steps(logs: Logs, table: StepTable, notes: list[str]) -> dict[str, dict[int, Step]]:
    """Worker → its steps after the warm-up. Gaps and oddities of the logs are appended to `notes`."""
    spans = {peer: _spans(logs, peer, notes) for peer in logs.peers}
    (sent, received), timed = _bytes(spans, table), {}
    for peer, own in spans.items():
        found, since = table.windows(peer), logs.since[peer]
        windows = {step: (start, stop) for step, (start, stop) in found.items() if stop > start}
        if empty := len(found) - len(windows):
            notes.append(f"left out of the averages: {plural(empty, 'step')} of {peer} without duration")
        busy = _busy(own, windows, since)
        missing = sum(start >= since for start, _ in windows.values()) - len(busy)
        if own and missing > 1:
            notes.append(f"the spans of {peer} lack {missing} steps: its lanes and bytes are from its other steps")
        timed[peer] = {
            n: Step(seconds=stop - start, busy=busy.get(n), sent_bytes=sent[peer, n], received_bytes=received[peer, n])
            for n, (start, stop) in windows.items()
        }
    return timed


def valid_spans(spans: Sequence[Span]) -> list[Span]:
    def finite(at: object) -> bool:
        return isinstance(at, int | float) and math.isfinite(at)

    return [span for span in spans if isinstance(span.args, Mapping) and finite(span.start) and finite(span.stop)]


def _spans(logs: Logs, peer: str, notes: list[str]) -> list[Span]:
    spans = valid_spans(logs.spans[peer])
    if not spans:
        notes.append(f"{peer} logged no spans: its lanes are unknown, and the others' received bytes are too low")
    if dropped := logs.dropped[peer]:
        notes.append(f"{peer} dropped {plural(dropped, 'span')} to stay within its limit")
    if invalid := len(logs.spans[peer]) - len(spans):
        notes.append(f"left out: {plural(invalid, 'span')} of {peer} without times")
    return spans


def _bytes(spans: Mapping[str, Sequence[Span]], table: StepTable) -> list[Counter[tuple[str, int]]]:
    """Bytes sent and received by (worker, step). At both ends, a transfer counts in the step in which it ended."""
    ends = table.ends()
    steps = {peer: list(own) for peer, own in ends.items()}
    totals = [Counter[tuple[str, int]](), Counter[tuple[str, int]]()]
    for span in (span for own in spans.values() for span in own if span.lane == "send"):
        if isinstance(nbytes := span.args.get("bytes"), int):
            # A collective of NCCL or Gloo has no "to": the worker receives as much as it sends.
            for total, peer in zip(totals, (span.peer, str(span.args.get("to", span.peer))), strict=True):
                own = steps.get(peer, ())
                if own and (n := bisect_left(own, span.stop, key=ends[peer].__getitem__)) < len(own):
                    total[peer, own[n]] += nbytes
    return totals


def _busy(spans: Sequence[Span], windows: Mapping[int, Interval], since: float) -> dict[int, Busy]:
    """The breakdown of each step that `spans` cover."""
    steps = sorted(covered(windows, spans, since))
    at = [windows[step] for step in steps]
    by_lane = defaultdict[str, list[Interval]](list)
    for span in spans:
        if span.lane not in ("send", "wait") or span.name not in BACKGROUND:
            by_lane[span.lane].append((span.start, span.stop))
    joined = {lane: union(intervals) for lane, intervals in by_lane.items()}
    computing, messages = (
        union(i for lane in lanes for i in joined.get(lane, ())) for lanes in (COMPUTING, COMMUNICATING)
    )
    busy = {lane: within(intervals, at) for lane, intervals in joined.items()}
    rows = zip(within(computing, at), within(messages, at), within(common(computing, messages), at), strict=True)
    return {
        step: Busy(
            lanes={lane: seconds[n] for lane, seconds in busy.items()},
            computing=computed,
            hidden=hidden,
            exposed=max(0.0, communicated - hidden),
        )
        for n, (step, (computed, communicated, hidden)) in enumerate(zip(steps, rows, strict=True))
    }
