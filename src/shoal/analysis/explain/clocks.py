"""Estimates a common clock for all peers from the messages that they exchanged.

A message arrives no sooner than its link allows. Each message from a to b therefore gives an upper bound on how far b's
clock is ahead of a's, and each message from b to a gives a lower bound. Clocks have constant rates, so their difference
is a straight line between the two sets of points. The line with the largest margin is chosen; its distance from the
other feasible lines bounds the error.

Source: Duda, Harrus, Haddad and Bernard, "Estimating global time in distributed systems", ICDCS 1987 (convex hulls).
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count, product
from typing import Any

import numpy as np

from shoal.analysis.explain.graph import TransferTime, plain
from shoal.core.world import Peer
from shoal.utils.trace import Span

DRIFT, MOST_DRIFT = 2e-4, 1e-3
"""Relative drift between two clocks: of two poor quartz oscillators, and of clocks that are being slewed."""

_HALVINGS = 60
Pairs = Sequence[tuple[float, float]]
"""Per message: the send time on the sender's clock, and the arrival on the receiver's minus the least transfer time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Clock:
    """``common(t)`` converts this peer's time `t` to the common clock, with an error of at most `error_s`."""

    rate: float = 1.0
    offset_s: float = 0.0
    error_s: float = 0.0

    def common(self, t: float) -> float:
        return self.rate * t + self.offset_s


def difference(there: Pairs, back: Pairs, *, most: float = DRIFT) -> Clock | None:
    """b's clock relative to a's; None if no constant drift explains the messages.

    Args:
        there: messages from a to b; `back`: from b to a. Neither is empty.
        most: the largest drift to consider.
    """
    sent, arrived = np.array(there, dtype=np.float64).T
    sent_back, arrived_back = np.array(back, dtype=np.float64).T
    above = np.column_stack((sent, arrived - sent))  # at a's time t, b is ahead by this much at most
    below = np.column_stack((arrived_back, sent_back - arrived_back))
    middle = float(np.concatenate((above[:, 0], below[:, 0])).mean())
    above[:, 0] -= middle
    below[:, 0] -= middle

    def room(drift: float) -> tuple[float, float]:
        """The range of feasible offsets for a line with this slope."""
        low = float((below[:, 1] - drift * below[:, 0]).max())
        return low, float((above[:, 1] - drift * above[:, 0]).min())

    def width(drift: float) -> float:
        low, high = room(drift)
        return high - low

    drift = _highest(width, -most, most)
    low, high = room(drift)
    if high < low:
        return None
    offset = (low + high) / 2.0 - drift * middle
    ends = min(above[:, 0].min(), below[:, 0].min()), max(above[:, 0].max(), below[:, 0].max())
    first, last = _edge(width, drift, -most), _edge(width, drift, most)
    error = 0.0
    for t in map(float, ends):
        here = (low + high) / 2.0 + drift * t
        top = _highest(lambda b, t=t: room(b)[1] + b * t, first, last)
        bottom = _highest(lambda b, t=t: -room(b)[0] - b * t, first, last)
        error = max(error, room(top)[1] + top * t - here, here - room(bottom)[0] - bottom * t)
    # b shows t + offset + drift t when a shows t
    return Clock(rate=1.0 / (1.0 + drift), offset_s=-offset / (1.0 + drift), error_s=error)


def _highest(of: Callable[[float], float], low: float, high: float) -> float:
    """The argument at which the concave function is largest."""
    for _ in range(_HALVINGS):
        third = (high - low) / 3.0
        if of(low + third) < of(high - third):
            low += third
        else:
            high -= third
    return (low + high) / 2.0


def _edge(width: Callable[[float], float], inside: float, outside: float) -> float:
    """The last feasible slope from `inside` towards `outside`."""
    if width(outside) >= 0.0:
        return outside
    for _ in range(_HALVINGS):
        half = (inside + outside) / 2.0
        inside, outside = (half, outside) if width(half) >= 0.0 else (inside, half)
    return inside


def clocks(spans: Mapping[Peer, Iterable[Span]], seconds: TransferTime) -> dict[Peer, Clock]:
    """Each peer's clock, relative to the first peer's. A peer without messages in both directions keeps its own clock,
    with an infinite error.

    Args:
        seconds: (source, target, bytes) → the least transfer time.
    """
    pairs = _pairs(spans)
    relative: dict[Peer, dict[Peer, Clock]] = defaultdict(dict)
    for (a, b), there in pairs.items():
        back = pairs.get((b, a))
        if back is None:
            continue
        # A link may be faster than the cluster file says, and a clock may drift more than usual.
        for least, most in product((seconds, lambda source, target, nbytes: 0.0), (DRIFT, MOST_DRIFT)):
            found = difference(_early(there, a, b, least), _early(back, b, a, least), most=most)
            if found is not None:
                relative[a][b] = found
                break
    peers = sorted(spans)
    known = {peer: Clock(error_s=float("inf")) for peer in peers}
    number = count()
    queue = [(0.0, next(number), peers[0], Clock())] if peers else []
    while queue:
        error, _, peer, clock = heapq.heappop(queue)
        if error >= known[peer].error_s:
            continue
        known[peer] = clock
        for other, hop in relative[peer].items():
            rate, offset = clock.rate * hop.rate, clock.common(hop.offset_s)
            further = Clock(rate=rate, offset_s=offset, error_s=error + hop.error_s)
            heapq.heappush(queue, (further.error_s, next(number), other, further))
    return known


def on_one_clock(spans: Iterable[Span], clock: Clock) -> list[Span]:
    return [replace(s, start=clock.common(s.start), stop=clock.common(s.stop)) for s in spans]


Message = tuple[float, float, int]
"""Send time, arrival time and bytes."""


def _pairs(spans: Mapping[Peer, Iterable[Span]]) -> dict[tuple[Peer, Peer], list[Message]]:
    """Messages that a peer waited for, by (source, target). Those with a reused tag are ambiguous and skipped."""
    sent: dict[Any, list[Span]] = defaultdict(list)
    waited: dict[Any, list[Span]] = defaultdict(list)
    for peer, mine in spans.items():
        for s in mine:
            about = s.name, s.args.get("step"), plain(s.args.get("part"))
            if s.lane == "send" and "ring" not in s.args:
                sent[peer, s.args.get("to"), *about].append(s)
            elif s.lane == "wait":
                waited[s.args.get("from"), peer, *about].append(s)
    found: dict[tuple[Peer, Peer], list[Message]] = defaultdict(list)
    for key, ends in waited.items():
        if len(ends) == 1 and len(begins := sent.get(key, ())) == 1:
            found[key[0], key[1]].append((begins[0].start, ends[0].stop, begins[0].args.get("bytes", 0)))
    return found


def _early(messages: Iterable[Message], source: Peer, target: Peer, seconds: TransferTime) -> Pairs:
    return [(start, arrived - seconds(source, target, nbytes)) for start, arrived, nbytes in messages]
