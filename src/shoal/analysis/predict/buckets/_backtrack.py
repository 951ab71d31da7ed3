"""A search that goes on from the cheapest answer so far, and from those that are nearly as cheap.

A state says where groups begin. Each step takes the cheapest state that is waiting and changes it at a few random
places in each of three ways: two groups become one, one becomes two, or one passes its first member on. What costs
little more than the best waits for its turn, so that the search can leave a hollow. In the end all single changes of
the best are tried, until none helps.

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
"""Places at which a group begins."""

ALPHA = 1.05
"""What costs up to so many times the best is looked at again."""
BETA = 6
"""So many places are changed at a time, at most."""


class Space:
    """Args:
    lines: places that may be in one group if all between them are, in their order. The first of each always begins
        one.
    """

    def __init__(self, lines: Sequence[Sequence[int]]) -> None:
        self._before = {after: place for line in lines for place, after in pairwise(line)}
        self._after = {place: after for after, place in self._before.items()}
        self.free = sorted(self._before)
        """Where a group may begin or not."""

    def changed(self, state: State, place: int, way: int) -> State:
        """`state` with a group that begins at `place` or no longer does; `way` 1 or -1: the next place or the one
        before it takes its part."""
        new = set(state) ^ {place}
        other = (self._after if way > 0 else self._before).get(place)
        if way and other in self._before:
            new.add(other)
        return frozenset(new)

    def neighbours(self, state: State) -> Iterator[State]:
        """All that one change makes of `state`: first fewer groups, then moved ones, then more."""
        yield from (self.changed(state, place, 0) for place in self.free if place in state)
        yield from (self.changed(state, place, way) for place in self.free if place in state for way in (-1, 1))
        yield from (self.changed(state, place, 0) for place in self.free if place not in state)

    def drawn(self, state: State, kind: int, rng: Generator) -> State:
        """`state` after up to `BETA` random changes of one kind: fewer groups, more, or moved ones."""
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
    """The cheapest state that is found, and its cost.

    Args:
        begin: where to begin, at least one.
        tries: states whose cost is asked, beside those.
    """
    known = {state: cost(state) for state in begin}
    best = min(known, key=lambda state: (known[state], len(state)))
    queue = [(seconds, k, state) for k, (state, seconds) in enumerate(known.items()) if seconds <= ALPHA * known[best]]
    heapq.heapify(queue)
    last = len(known) + tries

    def ask(state: State) -> bool:
        """Is it better than the best?"""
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
