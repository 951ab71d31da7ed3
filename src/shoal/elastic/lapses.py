"""Predicts how often members will fail, from their recent *lapses*: the times at which they lost each other.

Neither end of a broken link knows which of them is at fault, so each member records the disappearances of all others.
A group is as steady as it seems to its best-placed member. One failure predicts nothing, and several predict nothing
once they have stopped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping

from shoal.core.world import Members, Peer

Intervals = Mapping[Peer, Mapping[Peer, float]]
"""Member → another one that it keeps losing → the mean seconds between two lapses."""
KEPT_LAPSES = 4
"""The number of a member's latest lapses that are remembered."""
STEADY_INTERVALS = 3.0
"""A member is steady again after this many of its mean intervals without a lapse."""
REVIEW_INTERVALS = 3.5
"""The mean intervals after which a steady member is readmitted. By then the other members also find it steady."""


class Lapses:
    """The times at which one member has lost each of the others, over all epochs."""

    def __init__(self) -> None:
        self._present = set[Peer]()
        self._blamed = set[Peer]()
        self._times: dict[Peer, deque[float]] = {}
        self._reported: dict[Peer, float] = {}

    def blame(self, peer: Peer) -> None:
        """Record that `peer` has made an attempt fail. That is a lapse even if it is back when the next epoch
        begins."""
        self._blamed.add(peer)

    def report(self, members: Members, now: float) -> dict[Peer, float]:
        """Record that an epoch of these `members` begins. Returns this member's `Intervals`."""
        present = {*members.peers} - {*members.bypassed}
        blamed = set[Peer]() if members.bypassed else self._blamed  # a bypass aborts attempts in the leader's name
        for peer in self._present - (present - blamed):
            self._times.setdefault(peer, deque(maxlen=KEPT_LAPSES)).append(now)
        self._present = present
        self._blamed = set()
        self._reported = {}
        for peer, times in sorted(self._times.items()):
            interval_s = (times[-1] - times[0]) / max(1, len(times) - 1)
            if peer in present and now - times[-1] < STEADY_INTERVALS * interval_s:
                self._reported[peer] = interval_s
        return dict(self._reported)

    def take_recovered(self, now: float) -> list[Peer]:
        """The members of the last `report` that have become steady since. Each is returned once."""
        recovered = [
            peer
            for peer, interval_s in self._reported.items()
            if now - self._times[peer][-1] > REVIEW_INTERVALS * interval_s
        ]
        for peer in recovered:
            del self._reported[peer]
        return recovered


def lapses_per_s(intervals: Intervals, group: Collection[Peer]) -> float:
    """The expected rate at which `group` loses a member."""
    if not any(intervals.values()):
        return 0.0

    def between(one: Peer, other: Peer) -> float:
        views = intervals.get(one, {}).get(other), intervals.get(other, {}).get(one)  # one may have been restarted
        return max((1 / interval_s for interval_s in views if interval_s), default=0.0)

    return min(sum(between(one, other) for other in group) for one in group)
