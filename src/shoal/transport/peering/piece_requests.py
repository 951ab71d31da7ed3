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

Put = Callable[[int, memoryview], None]


class Mirror(Protocol):
    """A source outside the run. It begins with the first piece and the members with the last, until they meet."""

    problem: str
    """Why it supplies nothing at the moment; empty while it tries."""

    async def supply(self, missing: Collection[int], put: Put) -> None:
        """Call `put` with verified pieces that are `missing`, which shrinks meanwhile, until it is empty."""
        ...


@dataclass(slots=True, eq=False)
class Download:
    """One download in progress. `asked` maps each outstanding piece to the peers asked and the request times."""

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
    useless: dict[Peer, str] = field(default_factory=dict)
    error: Exception | None = None
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def load(self, peer: Peer) -> int:
        return sum(peer in by for by in self.asked.values())

    def has_room(self, peer: Peer, now: float) -> bool:
        """Whether `peer` may be asked for a further piece."""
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
        if self.asked[number].pop(peer, None) is not None and not self.asked[number]:
            del self.asked[number]
            for untried in self.untried.values():
                untried.appendleft(number)

    def drop(self, peer: Peer) -> None:
        """Nothing more is expected from `peer`."""
        for number in [*self.asked]:
            self.release(peer, number)
