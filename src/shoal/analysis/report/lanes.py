"""What each peer did in each of its steps, from its spans: how long each lane was busy, what was sent and received.

A step lasts from one ``step`` event of a peer's log to the next. Spans that overlap on a lane count once.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from shoal.analysis.explain.recorded import told
from shoal.runtime.launch.log_reader import Logs
from shoal.runtime.launch.time_accounting import BESIDE
from shoal.utils.intervals import Interval, common, union, within
from shoal.utils.trace import Span

WARMUP = 3
"""A session's first steps are left out of figures of time: they load code, fill caches and open connections."""

COMPUTING = ("compute", "update")
TALKING = ("send", "wait", "serve")
"""``serve`` adds up what a ring's messages bring; in virtual time it lies within the span of the whole collective."""

Ends = Mapping[int, float]
"""Step → when it ended."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Busy:
    """Seconds of one step.

    Args:
        lanes: lane → in which it was busy.
        computing: in which the peer computed or updated.
        hidden: in which it sent, waited or added up while it computed.
        exposed: in which it did so and did not compute.
    """

    lanes: Mapping[str, float]
    computing: float
    hidden: float
    exposed: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """One step of one peer. `busy` is None where no spans tell of it; then its bytes are not known either."""

    seconds: float
    busy: Busy | None
    sent_bytes: int
    received_bytes: int


def timed_steps(logs: Logs, ends: Mapping[str, Ends], notes: list[str]) -> tuple[dict[str, dict[int, Step]], int, int]:
    """Peer → its steps after the warm-up; and how many spans there are, and how many of them have no duration.

    Args:
        ends: of each peer's steps, in one session.
        notes: gets what is missing or odd.
    """
    steps = {peer: sorted(found) for peer, found in ends.items()}
    sent, received = Counter[tuple[str, int]](), Counter[tuple[str, int]]()

    def add(into: Counter[tuple[str, int]], peer: object, span: Span, nbytes: int) -> None:
        """A transfer counts in the step in which it ended, at either end; in none after the last."""
        if isinstance(peer, str) and peer in ends:
            n = bisect_left(steps[peer], span.stop, key=ends[peer].__getitem__)
            if n < len(steps[peer]):
                into[peer, steps[peer][n]] += nbytes

    busy: dict[str, dict[int, Busy]] = {}
    windows = {peer: _windows(peer, found, notes) for peer, found in ends.items()}
    count = empty = 0
    for peer in ends:
        spans = _spans(logs, peer, notes)
        count += len(spans)
        empty += sum(span.stop <= span.start for span in spans)
        for span in spans:
            nbytes = span.args.get("bytes")
            if span.lane == "send" and isinstance(nbytes, int):
                add(sent, span.peer, span, nbytes)
                # without "to" an engine's collective: as much comes in as goes out
                add(received, span.args.get("to", span.peer), span, nbytes)
        busy[peer] = _busy(spans, windows[peer], logs.since[peer])
        missing = sum(low >= logs.since[peer] for low, _ in windows[peer].values()) - len(busy[peer])
        if spans and missing > 1:
            notes.append(f"the spans of {peer} lack {missing} steps: its lanes and bytes are of the others")
    timed = {
        peer: {
            step: Step(
                seconds=high - low,
                busy=busy[peer].get(step),
                sent_bytes=sent[peer, step],
                received_bytes=received[peer, step],
            )
            for step, (low, high) in at.items()
        }
        for peer, at in windows.items()
    }
    return timed, count, empty


def _windows(peer: str, ends: Ends, notes: list[str]) -> dict[int, Interval]:
    """Step → its interval, for all but the first steps. A step whose predecessor is not in the log has none."""
    pairs = list(pairwise(sorted(ends)))[WARMUP - 1 :]
    found = {step: (ends[before], ends[step]) for before, step in pairs if step == before + 1}
    timed = {step: window for step, window in found.items() if window[1] > window[0]}
    if len(timed) < len(found):
        notes.append(f"{len(found) - len(timed)} steps of {peer} have no duration and are not averaged in")
    return timed


def _spans(logs: Logs, peer: str, notes: list[str]) -> list[Span]:
    found, dropped = logs.spans[peer], logs.dropped[peer]
    spans = [span for span in found if _whole(span)]
    if not spans:
        notes.append(f"{peer} left no spans: its lanes are unknown, and what others received is too low")
    if dropped:
        notes.append(f"{peer} left out {dropped:,} spans for want of room")
    if len(spans) < len(found):
        notes.append(f"{len(found) - len(spans)} spans of {peer} have no times")
    return spans


def _whole(span: Span) -> bool:
    times = (span.start, span.stop)
    return isinstance(span.args, Mapping) and all(isinstance(at, int | float) and math.isfinite(at) for at in times)


def _busy(spans: Sequence[Span], windows: Mapping[int, Interval], since: float) -> dict[int, Busy]:
    """Step → what its lanes did, for the steps of which the spans tell."""
    known = told(windows, spans, since)
    steps = [step for step in windows if step in known]
    at = [windows[step] for step in steps]
    by_lane: dict[str, list[Interval]] = {}
    for span in spans:
        if span.lane in ("send", "wait") and span.name in BESIDE:
            continue
        by_lane.setdefault(span.lane, []).append((span.start, span.stop))
    joined = {lane: union(intervals) for lane, intervals in by_lane.items()}
    computing, talking = _of(joined, COMPUTING), _of(joined, TALKING)
    busy = {lane: within(intervals, at) for lane, intervals in joined.items()}
    rows = zip(within(computing, at), within(talking, at), within(common(computing, talking), at), strict=True)
    return {
        step: Busy(
            lanes={lane: seconds[n] for lane, seconds in busy.items()},
            computing=computed,
            hidden=hidden,
            exposed=max(0.0, talked - hidden),
        )
        for n, (step, (computed, talked, hidden)) in enumerate(zip(steps, rows, strict=True))
    }


def _of(joined: Mapping[str, Sequence[Interval]], lanes: Iterable[str]) -> list[Interval]:
    return union(interval for lane in lanes for interval in joined.get(lane, ()))
