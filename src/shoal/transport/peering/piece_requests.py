"""Which pieces of one download are requested from which member."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from shoal.core.world import Peer

WINDOW = 16
"""The most outstanding requests per member: 4 MiB, the bandwidth-delay product of 1 Gbit/s and 30 ms."""
LEAST_WINDOW = 2
QUEUE_S = 1.0
"""Beyond `LEAST_WINDOW`, a member is asked for what it sends in this time, so a slow one holds up few pieces."""
OVERDUE_S = 1.0
"""After a member has been silent this long, its pieces are also requested from an idle one."""
FIRST_PAUSE_S = 5.0
LONGEST_PAUSE_S = 40.0
"""The pause before a member that has stalled is asked again. It doubles each time."""

Put = Callable[[int, memoryview], None]


class Mirror(Protocol):
    """A source outside the run. It begins with the first piece and the members with the last, until they meet."""

    is_expected: bool
    """Whether it is worth waiting for: it has not failed, or only in a way that passes."""

    async def supply(self, missing: Collection[int], put: Put) -> None:
        """Call `put` with verified pieces that are `missing`, which shrinks meanwhile, until it is empty."""
        ...


@dataclass(frozen=True, slots=True)
class Pause:
    """A member has stalled, and is not asked for `seconds`, which end at `until`."""

    seconds: float
    until: float


@dataclass(slots=True, eq=False)
class Download:
    """One download in progress.

    Args:
        asked: each outstanding piece → the peers asked and the request times.
        stalled: the members that have sent nothing since their requests expired.
        useless: the members that are never asked again → the reason.
    """

    name: str
    hashes: Sequence[bytes]
    put: Put
    missing: dict[int, None]
    window: int = WINDOW
    is_weights: bool = False
    mirror: Mirror | None = None
    arrivals: dict[Peer, deque[float]] = field(default_factory=lambda: defaultdict(lambda: deque(maxlen=WINDOW)))
    asked: dict[int, dict[Peer, float]] = field(default_factory=lambda: defaultdict(dict))
    untried: dict[Peer, deque[int]] = field(default_factory=dict)
    lacks: dict[Peer, set[int]] = field(default_factory=lambda: defaultdict(set))
    stalled: dict[Peer, Pause] = field(default_factory=dict)
    useless: dict[Peer, str] = field(default_factory=dict)
    error: Exception | None = None
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def load(self, peer: Peer) -> int:
        return sum(peer in by for by in self.asked.values())

    def has_room(self, peer: Peer, now: float) -> bool:
        """Whether `peer` may be asked for a further piece."""
        if peer in self.stalled and now < self.stalled[peer].until:
            return False
        recent = sum(now - at < QUEUE_S for at in self.arrivals[peer])
        return self.load(peer) < min(self.window, LEAST_WINDOW + recent)

    def accept(self, number: int, piece: memoryview) -> None:
        """Store a verified piece that was missing."""
        try:
            self.put(number, piece)
            del self.missing[number]
            self.asked.pop(number, None)
        except OSError as error:
            self.error = error
        self.changed.set()

    def next_for(self, peer: Peer, now: float) -> int | None:
        """The next piece to request from `peer`. Once all are requested, overdue ones are requested again."""
        if peer not in self.untried:
            self.untried[peer] = deque(self.missing)
        while self.untried[peer]:
            number = self.untried[peer].popleft()
            if number in self.missing and number not in self.asked and number not in self.lacks[peer]:
                return number
        if self.load(peer):
            return None
        late = (number for number, by in self.asked.items() if len(by) < 2 and now - min(by.values()) > OVERDUE_S)
        return next((number for number in late if number not in self.lacks[peer]), None)

    def release(self, peer: Peer, number: int) -> None:
        """This piece is no longer expected from `peer`."""
        if self.asked.get(number, {}).pop(peer, None) is not None and not self.asked[number]:
            del self.asked[number]
            for untried in self.untried.values():
                untried.appendleft(number)

    def drop(self, peer: Peer) -> None:
        """Nothing more is expected from `peer`."""
        for number in [*self.asked]:
            self.release(peer, number)

    def pause(self, peer: Peer, now: float) -> None:
        """`peer` has stalled. The others are asked for its pieces, also those that lacked them earlier."""
        seconds = min(2 * self.stalled[peer].seconds, LONGEST_PAUSE_S) if peer in self.stalled else FIRST_PAUSE_S
        self.stalled[peer] = Pause(seconds, now + seconds)
        self.drop(peer)
        for other in [*self.lacks]:
            self.start_over(other)

    def start_over(self, peer: Peer) -> None:
        """Forget which pieces `peer` lacks, since it may have received them meanwhile."""
        self.lacks.pop(peer, None)
        self.untried.pop(peer, None)
