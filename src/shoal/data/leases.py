"""Which samples are still to be done, where workers come, leave and are lost.

All samples of a run stand in one endless order (`shoal.data.order`), and each has a *place* in it. Without any change
step t takes the places from t·size on. When a worker is lost, the places whose work nobody else has go back to the head
of the queue, so the next steps take them before any new ones. Everything is a pure function of what all members agree
on, so all of them draw the same without a word.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise

Span = tuple[int, int]
"""Places from the first number on, up to before the second."""


@dataclass(frozen=True)
class Leases:
    """All places before `next` have been handed out; those in `back`, sorted and apart, are to be done again."""

    next: int = 0
    back: tuple[Span, ...] = ()

    @property
    def seen(self) -> int:
        """Samples that are done."""
        return self.next - self._ends[-1]

    @cached_property
    def _ends(self) -> Sequence[int]:
        """How many places the first k spans of `back` hold."""
        return list(accumulate((stop - start for start, stop in self.back), initial=0))

    def spans(self, start: int, stop: int) -> list[Span]:
        """The places that come next, from the one of this number on, up to before the other's; 0: the very next."""
        found, k = [], bisect_right(self._ends, start) - 1
        while start < stop:
            if k < len(self.back):
                first = self.back[k][0] + start - self._ends[k]
                last = min(self.back[k][1], first + stop - start)
            else:
                first = self.next + start - self._ends[-1]
                last = first + stop - start
            found.append((first, last))
            start, k = start + last - first, k + 1
        return found

    def after(self, count: int) -> Leases:
        """What is left when the next `count` places are done."""
        fresh = max(0, count - self._ends[-1])
        rest = [] if fresh else self.spans(count, self._ends[-1])
        return Leases(self.next + fresh, tuple(rest))

    def returned(self, spans: Iterable[Span]) -> Leases:
        """The same with these places in the queue again."""
        return Leases(self.next, joined([*self.back, *spans]))

    def __or__(self, other: Leases) -> Leases:
        """Of two who went on apart: what either has done is done."""
        lower, upper = sorted((self, other), key=lambda leases: leases.next)
        back = common(joined([*lower.back, (lower.next, upper.next)]), upper.back)
        return Leases(upper.next, back)

    def __and__(self, other: Leases) -> Leases:
        """What both have done is done."""
        upto = min(self.next, other.next)
        return Leases(upto, common(joined([*self.back, *other.back]), [(0, upto)]))


@dataclass(frozen=True, slots=True, kw_only=True)
class Drawn:
    """What one group of workers has taken from `leases`, from step `since` on.

    Args:
        shares: who had how many samples of a step and of those after it, in the order in which they took them; the
            first of them is step `since`.
    """

    leases: Leases
    since: int
    shares: tuple[tuple[int, Mapping[str, int]], ...]

    def spans(self, t: int, peer: str) -> list[Span]:
        """The places of `peer` in step `t`."""
        latest = [shares for step, shares in self.shares if step <= t][-1]
        start = (t - self.since) * sum(latest.values())
        for name, count in latest.items():
            if name == peer:
                return self.leases.spans(start, start + count)
            start += count
        return []

    def closed(self, upto: int, done: Mapping[str, Span], rested: Mapping[str, Iterable[Span]] | None = None) -> Leases:
        """What is left before step `upto`, with which another group begins.

        Args:
            done: of which steps each worker's samples are in what goes on; of nobody else's any.
            rested: but for these steps, which a worker has left out.
        """
        size = sum(self.shares[0][1].values())
        left = self.leases.after((upto - self.since) * size)
        missing = []
        for peer in sorted({peer for _, shares in self.shares for peer in shares}):
            first, last = done.get(peer, (upto, upto))
            steps = {*range(self.since, min(first, upto)), *range(max(last, first, self.since), upto)}
            steps |= {t for start, stop in (rested or {}).get(peer, ()) for t in range(start, min(stop, upto))}
            for t in sorted(steps):
                missing += self.spans(t, peer)
        return left.returned(missing)


def joined(spans: Iterable[Span]) -> tuple[Span, ...]:
    """The same places, sorted, in as few spans as can be."""
    found: list[Span] = []
    for start, stop in sorted(spans):
        if start == stop:
            continue
        if found and start <= found[-1][1]:
            found[-1] = (found[-1][0], max(stop, found[-1][1]))
        else:
            found.append((start, stop))
    return tuple(found)


def common(some: Sequence[Span], others: Sequence[Span]) -> tuple[Span, ...]:
    """The places in both; each sorted and apart."""
    cuts = sorted({cut for span in (*some, *others) for cut in span})
    return joined(span for span in pairwise(cuts) if _holds(some, span[0]) and _holds(others, span[0]))


def _holds(spans: Sequence[Span], place: int) -> bool:
    k = bisect_right(spans, place, key=lambda span: span[0])
    return k > 0 and place < spans[k - 1][1]
