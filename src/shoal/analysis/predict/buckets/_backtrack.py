"""A backtracking search over bucket boundaries.

Each iteration takes the cheapest queued state and applies three kinds of random change: merging buckets, splitting
them, and moving a boundary. States that cost little more than the best are queued too, so the search can leave a local
minimum. Finally, single changes to the best state are tried until none helps.

Source: Yi et al., "Optimizing DNN Compilation for Distributed Training With Joint OP and Tensor Fusion" (DisCo), IEEE
Transactions on Parallel and Distributed Systems, 2022.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise

import torch
from torch import Generator

State = frozenset[int]
"""The parameter positions at which a bucket begins."""

ALPHA = 1.05
"""States that cost up to this multiple of the best are queued."""
BETA = 6
"""The maximum number of changes applied at once."""


class Space:
    """The possible bucket boundaries. A bucket is a contiguous run within one of `lines`, lists of positions."""

    def __init__(self, lines: Sequence[Sequence[int]]) -> None:
        self._before = {after: place for line in lines for place, after in pairwise(line)}
        self._after = {place: after for after, place in self._before.items()}
        self.free = sorted(self._before)
        """The positions at which a boundary is optional."""

    def changed(self, state: State, place: int, way: int) -> State:
        """Toggle the boundary at `place`; with `way` 1 or -1, move it to the next or previous position."""
        new = set(state) ^ {place}
        other = (self._after if way > 0 else self._before).get(place)
        if way and other in self._before:
            new.add(other)
        return frozenset(new)

    def neighbours(self, state: State) -> Iterator[State]:
        """All states one change away: merges, then moves, then splits."""
        yield from (self.changed(state, place, 0) for place in self.free if place in state)
        yield from (self.changed(state, place, way) for place in self.free if place in state for way in (-1, 1))
        yield from (self.changed(state, place, 0) for place in self.free if place not in state)

    def drawn(self, state: State, kind: int, rng: Generator) -> State:
        """`state` after up to `BETA` random changes of one kind: merges (0), splits (1) or moves (2)."""
        for _ in range(1 + _below(BETA, rng)):
            places = [place for place in self.free if (place in state) != (kind == 1)]
            if not places:
                break
            way = 2 * _below(2, rng) - 1 if kind == 2 else 0
            state = self.changed(state, places[_below(len(places), rng)], way)
        return state


def search(
    space: Space, begin: Iterable[State], cost: Callable[[State], float], *, tries: int, rng: Generator
) -> tuple[State, float]:
    """The cheapest state found, and its cost.

    Args:
        begin: at least one starting state.
        tries: the number of further states to evaluate.
    """
    known = {state: cost(state) for state in begin}
    best = min(known, key=lambda state: (known[state], len(state)))
    queue = [(seconds, k, state) for k, (state, seconds) in enumerate(known.items()) if seconds <= ALPHA * known[best]]
    heapq.heapify(queue)
    last = len(known) + tries

    def ask(state: State) -> bool:
        """Evaluate `state`, and return whether it is the new best."""
        nonlocal best
        known[state] = cost(state)
        better = known[state] < known[best]
        best = state if better else best
        return better

    while queue and len(known) < last - tries // 2:
        _, _, state = heapq.heappop(queue)
        for kind in range(3):
            new = space.drawn(state, kind, rng)
            if new not in known:
                ask(new)
                if known[new] <= ALPHA * known[best]:
                    heapq.heappush(queue, (known[new], len(known), new))
    better = True
    while better and len(known) < last:
        better = False
        for new in space.neighbours(best):
            if new not in known and (better := ask(new)):
                break
            if len(known) >= last:
                break
    return best, known[best]


def _below(stop: int, rng: Generator) -> int:
    return int(torch.randint(stop, (), generator=rng))
