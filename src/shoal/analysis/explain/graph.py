"""A recorded run as a dependency graph of computations and transfers.

Spans give the time of each activity and identify each message at both ends. An activity is taken to depend on whatever
ended last on its peer: a computation, a message that the peer waited for, or one that it had to finish sending.
Following these dependencies back from the end of the run gives the *critical path*, which is as long as the run.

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

MESSAGE_LANES = ("send", "wait")
"""All other lanes compute."""

EXACT_S = 1e-9
"""Tolerance within which two virtual times count as equal."""

REAL_S = 2e-3
"""The same in real processes, where the event loop needs time to notice that something has ended."""

LOOKUP_SHARE = 0.05
"""A real clock advances while a message that has already arrived is taken from the inbox. A wait that is shorter than
this share of the tolerance is such a lookup, and does not tell when the message arrived."""

Kind = Literal["computing", "transfer", "idle"]
TransferTime = Callable[[Peer, Peer, int], float]
"""(source, target, bytes) → seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Computation:
    """A computation on one lane of one peer. Each lane runs its computations in order."""

    peer: Peer
    lane: str
    name: str
    start: float
    stop: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    """A message. `left`: when its last byte was sent. `arrived`: when `target` got it; None if it did not wait."""

    source: Peer
    target: Peer
    name: str
    nbytes: int
    start: float
    left: float
    arrived: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Collective:
    """A sum over several peers, which begins when the `last` of them has joined.

    Args:
        slowest: the slowest link of the ring, as (source, target).
        joined, stopped: when each peer entered the collective, and when it had the result.
    """

    name: str
    slowest: tuple[Peer, Peer]
    last: Peer
    joined: Mapping[Peer, float]
    stopped: Mapping[Peer, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Piece:
    """A segment of the critical path.

    Args:
        peer: that computed, sent or was idle.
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
    """An activity that ended on a peer at `stop`. It began at `since`, when the peer `before` was ready for it."""

    stop: float
    since: float
    before: Peer
    kind: Kind
    name: str
    ends: tuple[Peer, Peer | None]
    own: bool = False  # the peer finished sending a message, and may not have waited for that


class Graph:
    """The dependencies of a run.

    Args:
        computations: of each peer, ordered by start.
        transfers: ordered by start.
        slack_s: how long after its cause an activity may begin.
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
        seconds: TransferTime = lambda source, target, nbytes: 0.0,
    ) -> Graph:
        """Build the graph from spans.

        Args:
            spans: of each peer, on one clock.
            beside: kinds of background messages, which delay nothing.
            seconds: used to find the slowest link of a collective.
        """
        computations: dict[Peer, list[Computation]] = {}
        messages: dict[str, list[Span]] = {"send": [], "wait": []}
        for peer, found in spans.items():
            mine = computations[peer] = []
            for s in found:
                if s.lane not in MESSAGE_LANES:
                    mine.append(Computation(peer=peer, lane=s.lane, name=s.name, start=s.start, stop=s.stop))
                elif s.name not in beside:
                    messages[s.lane].append(s)
            mine.sort(key=lambda c: (c.start, c.stop))
        for lane in messages.values():
            lane.sort(key=lambda s: (s.start, s.stop))
        sent = [s for s in messages["send"] if "ring" not in s.args]
        transfers = _transfers(sent, messages["wait"], LOOKUP_SHARE * slack_s)
        collectives = _collectives([s for s in messages["send"] if "ring" in s.args], seconds)
        return cls(computations, list(transfers), list(collectives), slack_s=slack_s)

    def critical_path(self, begin: float, end: float, last: Peer) -> list[Piece]:
        """The critical path from `begin` to `end`, in order and without gaps. `last` is the peer that ended last."""
        found = [piece for piece in self._back(last, end, begin) if piece.stop > piece.start]
        found.reverse()
        return found

    def pauses(self) -> Iterator[float]:
        """For each computation, the seconds between the last activity that ended on its peer and its start."""
        for peer, computations in self.computations.items():
            stops = self._stops[peer]
            yield from (c.start - stops[n - 1] for c in computations if (n := bisect_right(stops, c.start)))

    def _all(self) -> dict[Peer, list[_End]]:
        ends: dict[Peer, list[_End]] = {peer: [] for peer in self.computations}
        for peer, computations in self.computations.items():
            for c in computations:
                if c.stop > c.start:  # otherwise it delayed nothing
                    ends[peer].append(_End(c.stop, c.start, peer, "computing", c.name, (peer, None)))
        for t in self.transfers:
            link = t.source, t.target
            ends.setdefault(t.source, []).append(_End(t.left, t.start, t.source, "transfer", t.name, link, own=True))
            if t.arrived is not None:
                ends.setdefault(t.target, []).append(_End(t.arrived, t.start, t.source, "transfer", t.name, link))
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
                # The pass had produced the awaited result and was still running.
                yield Piece(kind="computing", peer=peer, name=running.name, start=max(begin, running.start), stop=now)
                now = running.start
                continue
            if end is None or now - end.stop > self._slack:
                until = begin if end is None else max(begin, end.stop)
                yield Piece(kind="idle", peer=peer, name="", start=until, stop=now)
                now = until
                continue
            used.add(id(end))
            source, target = end.ends
            since = min(now, end.since)
            yield Piece(kind=end.kind, peer=source, target=target, name=end.name, start=max(begin, since), stop=now)
            peer, now = end.before, since

    def _ended(self, peer: Peer, now: float, used: set[int]) -> _End | None:
        """The last activity that ended on `peer` by `now`. Among simultaneous ones, prefer one that was awaited."""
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
    """`part` with its lists turned back into the tuples that they were before JSON."""
    return tuple(map(plain, part)) if isinstance(part, (list, tuple)) else part


def _transfers(sent: Sequence[Span], waits: Sequence[Span], lookup_s: float) -> Iterator[Transfer]:
    """Messages, ordered by start. Those with the same tag arrive in the order in which they were sent."""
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
        # A message that arrived early has no wait span, so the next wait belongs to a later message.
        if mine and not (following[key] and following[key][0] < mine[0].start):
            wait = mine.popleft()
            arrived = wait.stop if wait.stop - wait.start > lookup_s else None
        yield Transfer(
            source=s.peer,
            target=str(s.args.get("to")),
            name=s.name,
            nbytes=s.args.get("bytes", 0),
            start=s.start,
            left=s.stop,
            arrived=arrived,
        )


def _collectives(sent: Sequence[Span], seconds: TransferTime) -> Iterator[Collective]:
    by_tag: dict[Any, dict[Peer, deque[Span]]] = defaultdict(lambda: defaultdict(deque))
    for s in sent:
        by_tag[s.name, s.args.get("step"), plain(s.args.get("part"))][s.peer].append(s)
    for (name, *_), spans in by_tag.items():
        while left := {peer: mine for peer, mine in spans.items() if mine}:
            group = [left[peer].popleft() for peer in _ring(left)]
            peers = [s.peer for s in group]
            after = str(group[-1].args.get("to", peers[0]))  # in a killed run some peers have not logged their part
            links = list(zip(peers, [*peers[1:], after], strict=True))
            last, nbytes = max(group, key=lambda s: s.start), group[0].args.get("bytes", 0)
            yield Collective(
                name=name,
                slowest=max(links, key=lambda link: seconds(*link, nbytes)) if links[1:] else links[0],
                last=last.peer,
                joined={s.peer: s.start for s in group},
                stopped={s.peer: s.stop for s in group},
            )


def _ring(spans: Mapping[Peer, Sequence[Span]]) -> list[Peer]:
    """The peers of one ring in which `spans` were sent; all peers for NCCL and Gloo, which do not name recipients."""
    first = next(iter(spans))
    if "to" not in spans[first][0].args:
        return sorted(spans)
    ring = [first]
    while (to := str(spans[ring[-1]][0].args["to"])) in spans and to not in ring:
        ring.append(to)
    return ring
