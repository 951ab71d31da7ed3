"""A recorded run as a graph: computations and transfers, and what each moment of a peer had to wait for.

Spans say when something ran and, at both ends of a message, which one it was. Whatever a peer did next follows what had
ended there last: a computation, a message that it waited for, or one of its own that had to leave. Walking back so from
the end of a run gives its *critical path*, which is as long as the run.

Source: Hu et al., "dPRO: A Generic Performance Diagnosis and Optimization Toolkit for Expediting Distributed DNN
Training", MLSys 2022.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from shoal.core.world import Peer
from shoal.utils.trace import Span

TALKING = ("send", "wait")
"""Lanes of messages; on all others something is computed."""

EXACT_S = 1e-9
"""How far apart two moments may be that are the same, in virtual time."""

REAL_S = 2e-3
"""And in processes, where a loop has to notice that something has ended."""

Kind = Literal["computing", "transfer", "idle"]
Way = Callable[[Peer, Peer, int], float]
"""Seconds that so many bytes take from one peer to another."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Computation:
    """On one lane of one peer. What runs on a lane runs in order."""

    peer: Peer
    lane: str
    name: str
    start: float
    stop: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    """A message. `left`: when its last byte had left; `arrived`: when `target`, which waited for it, had it. None:
    nobody waited."""

    source: Peer
    target: Peer
    name: str
    step: int
    nbytes: int
    start: float
    left: float
    arrived: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Collective:
    """A sum over several peers in one go. It begins when the `last` of them has joined.

    Args:
        slowest: of the ring's ways, from whom to whom.
        joined, stopped: when each peer came to it, and had the sum.
    """

    name: str
    step: int
    nbytes: int
    slowest: tuple[Peer, Peer]
    last: Peer
    joined: Mapping[Peer, float]
    stopped: Mapping[Peer, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Piece:
    """A stretch of the critical path.

    Args:
        peer: who computed, sent, or did nothing that is known.
        target: of a transfer.
        name: of the computation, or the kind of message.
    """

    kind: Kind
    peer: Peer
    name: str
    start: float
    stop: float
    target: Peer | None = None

    @property
    def seconds(self) -> float:
        return self.stop - self.start


@dataclass(frozen=True, slots=True)
class _End:
    """Something was over at a peer: at `stop`, having begun at `since`, when `before` was ready for it."""

    stop: float
    since: float
    before: Peer
    kind: Kind
    name: str
    way: tuple[Peer, Peer | None]
    own: bool = False  # a message of this peer has left, for which it may not have waited


class Graph:
    """Args:
    computations: of each peer, by start.
    transfers: by start.
    slack_s: how much later than its cause something may begin.
    """

    def __init__(
        self,
        computations: Mapping[Peer, Sequence[Computation]],
        transfers: Sequence[Transfer],
        collectives: Sequence[Collective] = (),
        *,
        slack_s: float = EXACT_S,
    ) -> None:
        self.computations, self.transfers, self.collectives = computations, transfers, collectives
        self._slack = slack_s
        self._ends = {peer: sorted(ends, key=lambda end: (end.stop, end.since)) for peer, ends in self._all().items()}
        self._stops = {peer: [end.stop for end in ends] for peer, ends in self._ends.items()}
        self._passes = {peer: [c for c in mine if c.lane == "compute"] for peer, mine in computations.items()}

    @classmethod
    def of(
        cls,
        spans: Mapping[Peer, Iterable[Span]],
        *,
        slack_s: float = EXACT_S,
        beside: frozenset[str] = frozenset(),
        seconds: Way = lambda source, target, nbytes: 0.0,
    ) -> Graph:
        """What `spans` tell.

        Args:
            spans: of each peer, on one clock.
            beside: kinds of messages that hold nothing up.
            seconds: by which the slowest way of a collective is found.
        """
        computations: dict[Peer, list[Computation]] = {}
        talks: dict[str, list[Span]] = {"send": [], "wait": []}
        for peer, found in spans.items():
            mine = computations[peer] = []
            for s in found:
                if s.lane not in TALKING:
                    mine.append(Computation(peer=peer, lane=s.lane, name=s.name, start=s.start, stop=s.stop))
                elif s.name not in beside:
                    talks[s.lane].append(s)
            mine.sort(key=lambda c: (c.start, c.stop))
        for said in talks.values():
            said.sort(key=lambda s: (s.start, s.stop))
        alone = [s for s in talks["send"] if "ring" not in s.args]
        together = [s for s in talks["send"] if "ring" in s.args]
        return cls(
            computations, list(_transfers(alone, talks["wait"])), list(_collectives(together, seconds)), slack_s=slack_s
        )

    def critical_path(self, begin: float, end: float, last: Peer) -> list[Piece]:
        """What the end of a run waited for, from `begin` to `end`, piece after piece and without a gap.

        Args:
            last: the peer that ended last.
        """
        found = [piece for piece in self._back(last, end, begin) if piece.stop > piece.start]
        found.reverse()
        return found

    def pauses(self) -> Iterator[float]:
        """Seconds from what had ended last at a peer to the beginning of each of its computations."""
        for peer, computations in self.computations.items():
            stops = self._stops[peer]
            yield from (c.start - stops[n - 1] for c in computations if (n := bisect_right(stops, c.start)))

    def _all(self) -> dict[Peer, list[_End]]:
        ends: dict[Peer, list[_End]] = {peer: [] for peer in self.computations}
        for peer, computations in self.computations.items():
            for c in computations:
                if c.stop > c.start:  # else it held nobody up
                    ends[peer].append(_End(c.stop, c.start, peer, "computing", c.name, (peer, None)))
        for t in self.transfers:
            way = t.source, t.target
            ends.setdefault(t.source, []).append(_End(t.left, t.start, t.source, "transfer", t.name, way, own=True))
            if t.arrived is not None:
                ends.setdefault(t.target, []).append(_End(t.arrived, t.start, t.source, "transfer", t.name, way))
        for c in self.collectives:
            for peer, stop in c.stopped.items():
                begun = min(c.joined[c.last], stop)
                ends.setdefault(peer, []).append(_End(stop, begun, c.last, "transfer", c.name, c.slowest))
        return ends

    def _back(self, peer: Peer, now: float, begin: float) -> Iterator[Piece]:
        used = set[int]()
        while now > begin:
            end, running = self._ended(peer, now, used), self._running(peer, now)
            if running is not None and (end is None or now - end.stop > self._slack):
                # It had reached what was waited for, and went on.
                yield Piece(kind="computing", peer=peer, name=running.name, start=max(begin, running.start), stop=now)
                now = running.start
                continue
            if end is None or now - end.stop > self._slack:
                until = begin if end is None else max(begin, end.stop)
                yield Piece(kind="idle", peer=peer, name="", start=until, stop=now)
                now = until
                continue
            used.add(id(end))
            who, target = end.way
            since = min(now, end.since)
            yield Piece(kind=end.kind, peer=who, target=target, name=end.name, start=max(begin, since), stop=now)
            peer, now = end.before, since

    def _ended(self, peer: Peer, now: float, used: set[int]) -> _End | None:
        """What was over last at `peer` by `now`. Of things that were over together one that was surely waited for."""
        ends, n = self._ends.get(peer, []), bisect_right(self._stops.get(peer, []), now + EXACT_S)
        found = None
        while n > 0:
            n -= 1
            end = ends[n]
            if found is not None and found.stop - end.stop > self._slack:
                break
            if id(end) not in used:
                if not end.own:
                    return end
                found = found or end
        return found

    def _running(self, peer: Peer, now: float) -> Computation | None:
        """The pass that ran at `now`."""
        passes = self._passes.get(peer, [])
        n = bisect_right(passes, now - EXACT_S, key=lambda c: c.start)
        return passes[n - 1] if n and passes[n - 1].stop > now + EXACT_S else None


def plain(part: Any) -> Any:
    """Lists, which JSON makes of tuples, as tuples."""
    return tuple(map(plain, part)) if isinstance(part, (list, tuple)) else part


def _transfers(sent: Sequence[Span], waits: Sequence[Span]) -> Iterator[Transfer]:
    """Messages, by start. Of those with the same tag the first that was sent arrives first."""
    waiting: dict[Any, deque[Span]] = defaultdict(deque)
    for wait in waits:
        key = wait.args.get("from"), wait.peer, wait.name, wait.args.get("step"), plain(wait.args.get("part"))
        waiting[key].append(wait)
    following = defaultdict[Any, deque[float]](deque)
    for s in sent:
        following[s.peer, s.args.get("to"), s.name, s.args.get("step"), plain(s.args.get("part"))].append(s.start)
    for s in sent:
        key = s.peer, s.args.get("to"), s.name, s.args.get("step"), plain(s.args.get("part"))
        following[key].popleft()
        mine, arrived = waiting.get(key), None
        # A message that was there in time was not waited for: then the next wait is for one that was sent later.
        if mine and not (following[key] and following[key][0] < mine[0].start):
            arrived = mine.popleft().stop
        yield Transfer(
            source=s.peer,
            target=str(s.args.get("to")),
            name=s.name,
            step=s.args.get("step", 0),
            nbytes=s.args.get("bytes", 0),
            start=s.start,
            left=s.stop,
            arrived=arrived,
        )


def _collectives(sent: Sequence[Span], seconds: Way) -> Iterator[Collective]:
    by_tag: dict[Any, dict[Peer, deque[Span]]] = defaultdict(lambda: defaultdict(deque))
    for s in sent:
        by_tag[s.name, s.args.get("step"), plain(s.args.get("part"))][s.peer].append(s)
    for (name, step, _), spans in by_tag.items():
        while left := {peer: mine for peer, mine in spans.items() if mine}:
            group = [left[peer].popleft() for peer in _ring(left)]
            peers = [s.peer for s in group]
            after = str(group[-1].args.get("to", peers[0]))  # of a killed run some have not told of their part
            ways = list(zip(peers, [*peers[1:], after], strict=True))
            last = max(group, key=lambda s: s.start)
            yield Collective(
                name=name,
                step=step or 0,
                nbytes=sum(s.args.get("bytes", 0) for s in group),
                slowest=max(ways, key=lambda way: seconds(*way, group[0].args.get("bytes", 0)))
                if ways[1:]
                else ways[0],
                last=last.peer,
                joined={s.peer: s.start for s in group},
                stopped={s.peer: s.stop for s in group},
            )


def _ring(spans: Mapping[Peer, Sequence[Span]]) -> list[Peer]:
    """The peers of one of the rings in which `spans` were sent. An engine does not say who sends to whom: then all."""
    first = next(iter(spans))
    if "to" not in spans[first][0].args:
        return sorted(spans)
    ring = [first]
    while (to := str(spans[ring[-1]][0].args["to"])) in spans and to not in ring:
        ring.append(to)
    return ring
