"""Monte Carlo tree search over a row of decisions, each beginning of which has a value. Nothing in it is random."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

Decided = tuple[int, ...]
"""What was chosen in the first decisions."""


def explore(
    depth: int, prior: Callable[[Decided], np.ndarray], value: Callable[[Decided], float], playouts: int
) -> dict[Decided, float]:
    """The value of so many beginnings, or of all that there are.

    A playout goes down by ``q + c p √N / (1 + n)`` (PUCT) until it comes to something new: q is the best value below a
    choice, p its prior, n its visits and N those of all choices there. What has been seen whole is not visited again.

    Args:
        prior: of each choice that may come next; they sum to 1.
        value: from -1 to 1, and larger is better.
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
    """Args:
    expected: of a choice that has not been tried.
    """

    def __init__(self, prior: np.ndarray, expected: float) -> None:
        self.prior, self.best = prior, np.full(len(prior), expected)
        self.visits, self.open = np.zeros(len(prior)), np.ones(len(prior), dtype=bool)

    def next(self) -> int:
        curious = math.sqrt(len(self.prior) / 10.0 * (1.0 + self.visits.sum()))
        promise = (self.best + curious * self.prior / (1.0 + self.visits)).round(9)  # the same on every processor
        return int(np.where(self.open, promise, -np.inf).argmax())

    def learn(self, choice: int, value: float, *, whole: bool) -> bool:
        """Below `choice`, which has been seen `whole` or not, there is this value. Have all choices been seen whole?"""
        self.best[choice] = max(self.best[choice], value) if self.visits[choice] else value
        self.visits[choice] += 1
        self.open[choice] = not whole
        return not self.open.any()
