"""Faults to inject into a simulation: failures, membership changes, and jitter of computation times.

All randomness has its own seeds, separate from the job's, so a fault changes no dropout mask.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import groupby
from random import Random
from typing import Literal

from shoal.core.world import Members, Peer
from shoal.worlds.seeds import derive

SEGMENT_BYTES = 1460
SHORTEST_ROUND_TRIP_S = 1e-4
DETECTION_S = 0.02
"""Seconds until the others notice that a peer's connection has closed; measured for a killed process on one machine."""


@dataclass(frozen=True, slots=True)
class Crash:
    """`peer` crashes: at `at` seconds, or as soon as it reports or sends something of step `step`.

    Its machine closes its connections. With `silent` the machine is gone too, and the others detect it by time-out.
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
    """`peer` is suspended from `at` for `seconds`. Messages that have already left still arrive."""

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
    """`peer` is not a member from `step` on. It is notified and exits by itself."""

    peer: str
    step: int


@dataclass(frozen=True, slots=True)
class Join:
    """`peer` takes part from `step` on: for the first time, or again."""

    peer: str
    step: int


@dataclass(frozen=True, slots=True)
class Arrive:
    """`peer` asks to take part at `at` seconds: for the first time, or again.

    One that `resumes` is the host or has a checkpoint. It begins alone if it can call nobody.
    """

    peer: str
    at: float
    resumes: bool = False


@dataclass(frozen=True, slots=True)
class Router:
    """`peer` can call the others, but cannot be called unless a third member introduces the caller. It calls a member
    that has started `redial_s` later. Connections that a partition has ended come back without that delay."""

    peer: str
    redial_s: float = 5.0


@dataclass(frozen=True, slots=True)
class Part:
    """`peer` is asked to leave at `at` seconds. It announces that, hands over its state and exits."""

    peer: str
    at: float


@dataclass(frozen=True, slots=True)
class Partition:
    """A network partition between `groups`, or a cut of `links`, from `at` for `seconds`. Peers in no group form one
    more, so a single group is cut off from all others.

    Connections survive a partition shorter than the peer deadline, and stalled messages arrive afterwards. In a longer
    one both sides time out, and the messages in flight are lost.

    Peers of one host cannot be cut off from each other.
    """

    groups: tuple[tuple[str, ...], ...]
    at: float
    seconds: float
    links: frozenset[tuple[str, str]] = frozenset()

    def __post_init__(self) -> None:
        named = [peer for group in self.groups for peer in group]
        if not (named or self.links) or len(set(named)) < len(named):
            raise ValueError(f"{self} names no peer, or one peer twice")

    def side(self, peer: Peer) -> int:
        """The number of the group in which `peer` is."""
        return next((n for n, group in enumerate(self.groups) if peer in group), len(self.groups))

    def cuts(self, one: Peer, other: Peer) -> bool:
        """Whether the partition separates the two peers."""
        return self.side(one) != self.side(other) or (one, other) in self.links or (other, one) in self.links


@dataclass(frozen=True, slots=True, kw_only=True)
class Strain:
    """A link degradation: `links`, as (from, to), have these properties from `at` for `seconds`. None keeps the
    cluster's value.

    Args:
        loss: fraction of packets that are lost or corrupted. It limits TCP's throughput to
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
        """The maximum throughput in bytes/s."""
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


@dataclass(frozen=True, slots=True)
class Slowdown:
    """From `at` for `seconds`, the computations of `peer` with this `label` take `byte_s` more for each byte that they
    touch. By default those are its optimizer's steps."""

    peer: str
    byte_s: float
    at: float = 0.0
    seconds: float = math.inf
    label: str = "update"


Fault = Crash | Freeze | Delay | Leave | Join | Arrive | Router | Part | Partition | Strain | FullDisk | Slowdown


def epochs(peers: Iterable[Peer], planned: Iterable[Fault]) -> list[Members]:
    """The planned memberships, in step order. All joins and departures of one step form one epoch.

    Args:
        peers: the initial members, except those whose first planned change is a `Join`.

    Raises:
        ValueError: a non-member leaves, a member joins, or no member is left.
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
    """The periods in which one peer is frozen."""

    def __init__(self, freezes: list[Freeze]) -> None:
        self._windows = sorted((f.at, f.at + f.seconds) for f in freezes)

    def awake(self, when: float) -> float:
        """The first time from `when` on at which the peer is not frozen."""
        for start, stop in self._windows:
            if start <= when < stop:
                when = stop
        return when

    def after(self, start: float, duration: float) -> float:
        """The end time of work that starts at `start` and needs `duration` seconds of unfrozen time."""
        end = start + duration
        for begin, stop in self._windows:
            if stop > start and begin < end:
                end += stop - max(begin, start)
        return end
