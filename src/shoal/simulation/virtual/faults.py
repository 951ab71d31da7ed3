"""What is planned to happen in a virtual world: faults, who comes and who goes, and computations that do not take as
long as predicted.

Everything is drawn from seeds of its own, apart from the job's, so a fault changes no dropout mask.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import groupby
from random import Random
from typing import Literal

from shoal.core.world import Members, Peer
from shoal.runtime.worlds.seeds import derive

SEGMENT_BYTES = 1460
SHORTEST_ROUND_TRIP_S = 1e-4
DETECTION_S = 0.02
"""Seconds until the others notice that a peer's connection has closed; measured for a killed process on one machine."""


@dataclass(frozen=True, slots=True)
class Crash:
    """`peer` dies without a word: at `at` seconds, or as soon as it reports or sends something of step `step`.

    Its machine closes its connections, unless that is gone too: then it is `silent`, and given up at the deadline.
    """

    peer: str
    at: float | None = None
    step: int | None = None
    silent: bool = False

    def __post_init__(self) -> None:
        if (self.at is None) == (self.step is None):
            raise ValueError(f"Crash({self.peer!r}) needs either at=SECONDS or step=STEP")


@dataclass(frozen=True, slots=True)
class Freeze:
    """`peer` does nothing from `at` for `seconds`, then goes on. What has left it still arrives."""

    peer: str
    at: float
    seconds: float


@dataclass(frozen=True, slots=True)
class Delay:
    """Every message takes up to `seconds` longer, at random: those with different tags overtake each other."""

    seconds: float
    seed: int = 0


@dataclass(frozen=True, slots=True)
class Leave:
    """`peer` takes part in no step from `step` on. It is told so, and ends by itself."""

    peer: str
    step: int


@dataclass(frozen=True, slots=True)
class Join:
    """`peer` takes part from `step` on: for the first time, or again."""

    peer: str
    step: int


@dataclass(frozen=True, slots=True)
class Arrive:
    """`peer` asks to take part at `at` seconds: for the first time, or again."""

    peer: str
    at: float


@dataclass(frozen=True, slots=True)
class Part:
    """`peer` is asked to leave at `at` seconds. It says good-bye, hands over what it holds and ends."""

    peer: str
    at: float


@dataclass(frozen=True, slots=True)
class Partition:
    """Nothing gets from one of `groups` to another from `at` on for `seconds`. Whoever is named in none of them is in
    one more, so that one group is enough to cut it off from all others. Or nothing gets over these `links` alone.

    A connection outlives a cut that is shorter than the peers' deadline: what was on its way arrives afterwards. In a
    longer one each side finds the other silent, and what they had sent each other is lost with the connection.

    Peers of one host cannot be cut off from each other.
    """

    groups: tuple[tuple[str, ...], ...]
    at: float
    seconds: float
    links: frozenset[tuple[str, str]] = frozenset()

    def __post_init__(self) -> None:
        named = [peer for group in self.groups for peer in group]
        if not (named or self.links) or len(set(named)) < len(named):
            raise ValueError(f"{self} names nobody, or somebody twice")

    def side(self, peer: Peer) -> int:
        """The number of the group in which `peer` is."""
        return next((n for n, group in enumerate(self.groups) if peer in group), len(self.groups))

    def cuts(self, one: Peer, other: Peer) -> bool:
        """Does nothing get from one of these two to the other?"""
        return self.side(one) != self.side(other) or (one, other) in self.links or (other, one) in self.links


@dataclass(frozen=True, slots=True, kw_only=True)
class Strain:
    """These `links`, (from, to), have other figures from `at` on for `seconds`; None: those of the cluster.

    Args:
        loss: share of packets that do not arrive, or not as they were sent. What TCP gets through then is
            ``1.22 segment / (round trip sqrt(loss))`` (Mathis, Semke, Mahdavi and Ott, "The macroscopic behavior of the
            TCP congestion avoidance algorithm", 1997).
    """

    links: frozenset[tuple[str, str]]
    at: float
    seconds: float
    bandwidth: float | None = None
    latency: float | None = None
    jitter: float | None = None
    loss: float = 0.0

    def most(self, round_trip: float) -> float:
        """Bytes/s that get through at best."""
        wide = math.inf if self.bandwidth is None else self.bandwidth
        if not self.loss:
            return wide
        return min(wide, math.sqrt(1.5 / self.loss) * SEGMENT_BYTES / max(round_trip, SHORTEST_ROUND_TRIP_S))


@dataclass(frozen=True, slots=True)
class FullDisk:
    """`peer` can save nothing from `at` on for `seconds`."""

    peer: str
    at: float
    seconds: float


Fault = Crash | Freeze | Delay | Leave | Join | Arrive | Part | Partition | Strain | FullDisk


def epochs(peers: Iterable[Peer], planned: Iterable[Fault]) -> list[Members]:
    """Who takes part when, in the order of steps. What is planned for one step is one change.

    Args:
        peers: those who begin. Of them, whoever joins before leaving comes later.

    Raises:
        ValueError: somebody leaves who is not there or joins who is, or nobody is left.
    """
    changes = sorted((f for f in planned if isinstance(f, (Leave, Join))), key=lambda change: change.step)
    first = {change.peer: change for change in reversed(changes)}
    found = [Members(0, tuple(sorted(peer for peer in peers if not isinstance(first.get(peer), Join))))]
    for step, together in groupby(changes, key=lambda change: change.step):
        there = before = set(found[-1].peers)
        for change in together:
            if step < 1 or isinstance(change, Join) == (change.peer in before):
                raise ValueError(f"{change} cannot be: before it, {', '.join(sorted(before))} take part")
            there = there | {change.peer} if isinstance(change, Join) else there - {change.peer}
        found.append(Members(len(found), tuple(sorted(there)), step))
    for members in found:
        if not members.peers:
            raise ValueError(f"nobody takes part from step {members.since} on")
    return found


@dataclass(frozen=True, slots=True, kw_only=True)
class Jitter:
    """How computations depart from their predicted durations: a random factor per computation, of mean 1 and standard
    deviation `spread`, and a constant factor `slowdown` on the device `straggler`.

    ``"normal"`` is cut off at 0.05; ``"exponential"`` is 1 - spread plus an exponential variable of mean `spread`.
    """

    kind: Literal["none", "normal", "log-normal", "exponential"] = "none"
    spread: float = 0.1
    straggler: str | None = None
    slowdown: float = 4.0
    seed: int = 0

    def factors(self, peer: str) -> Callable[[], float]:
        """The factors of `peer`'s computations, one per call, in the order in which they start."""
        constant = self.slowdown if peer == self.straggler else 1.0
        random, spread = Random(derive(self.seed, "jitter", peer)), self.spread
        if self.kind == "normal":
            return lambda: constant * max(0.05, random.gauss(1.0, spread))
        if self.kind == "log-normal":
            sigma = math.sqrt(math.log1p(spread * spread))
            return lambda: constant * random.lognormvariate(-0.5 * sigma * sigma, sigma)
        if self.kind == "exponential":
            return lambda: constant * (1.0 - spread + spread * random.expovariate(1.0))
        return lambda: constant


class Sleep:
    """When one peer is frozen."""

    def __init__(self, freezes: list[Freeze]) -> None:
        self._windows = sorted((f.at, f.at + f.seconds) for f in freezes)

    def awake(self, when: float) -> float:
        """The first moment from `when` on at which the peer does anything."""
        for start, stop in self._windows:
            if start <= when < stop:
                when = stop
        return when

    def after(self, start: float, duration: float) -> float:
        """When something ends that starts at `start` and takes `duration` seconds of the peer's waking time."""
        end = start + duration
        for begin, stop in self._windows:
            if stop > start and begin < end:
                end += stop - max(begin, start)
        return end
