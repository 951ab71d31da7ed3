"""Deterministic Monte Carlo tree search over a sequence of decisions in which every prefix has a value."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

Decided = tuple[int, ...]
"""The choices made so far."""


def explore(
    depth: int, prior: Callable[[Decided], np.ndarray], value: Callable[[Decided], float], playouts: int
) -> dict[Decided, float]:
    """Evaluate up to `playouts` prefixes and return their values.

    A playout descends by ``q + c p √N / (1 + n)`` (PUCT) to a new prefix: q is the best value below a choice, p its
    prior, n its visit count and N that of its parent. Exhausted subtrees are not visited again.

    Args:
        prior: the probability of each next choice.
        value: between -1 and 1; larger is better.
    """
    nodes: dict[Decided, _Node] = {(): _Node(prior(()), 0.0)}
    found: dict[Decided, float] = {}
    while len(found) < playouts and nodes[()].open.any():
        path: Decided = ()
        while not path or path in found:
            if path not in nodes:
                nodes[path] = _Node(prior(path), found[path])
            path = (*path, nodes[path].next())
        found[path], whole = value(path), len(path) == depth
        for at in reversed(range(len(path))):
            whole = nodes[path[:at]].learn(path[at], found[path], whole=whole)
    return found


class _Node:
    """A search node. Untried choices have the value `expected`."""

    def __init__(self, prior: np.ndarray, expected: float) -> None:
        self.prior, self.best = prior, np.full(len(prior), expected)
        self.visits, self.open = np.zeros(len(prior)), np.ones(len(prior), dtype=bool)

    def next(self) -> int:
        curious = math.sqrt(len(self.prior) / 10.0 * (1.0 + self.visits.sum()))
        promise = (self.best + curious * self.prior / (1.0 + self.visits)).round(9)  # the same on every processor
        return int(np.where(self.open, promise, -np.inf).argmax())

    def learn(self, choice: int, value: float, *, whole: bool) -> bool:
        """Record `value` below `choice`, whose subtree is exhausted if `whole`. Returns whether this node is too."""
        self.best[choice] = max(self.best[choice], value) if self.visits[choice] else value
        self.visits[choice] += 1
        self.open[choice] = not whole
        return not self.open.any()
