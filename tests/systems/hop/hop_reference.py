"""A reference for Hop that uses only its event log: parameters, gap bounds, and step times by max-plus sums."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]
Logged = tuple[str, Any]
"""("take", (source, step)), ("hop-extra", n) or ("hop-jump", n)."""


@dataclass(frozen=True)
class Rules:
    max_gap: int | None = None
    backup: int = 0
    staleness: int = 0
    skip: int = 0


def distances(W: Array) -> Array:
    """[a, b]: the graph distance from a to b, where an edge leads from j to i if W[i, j] > 0."""
    n = len(W)
    far = np.where(W.T > 0, 1.0, math.inf)
    np.fill_diagonal(far, 0.0)
    for k in range(n):
        far = np.minimum(far, far[:, k : k + 1] + far[k : k + 1, :])
    return far


def bounds(W: Array, rules: Rules) -> Array:
    """[i, j]: by how many steps i can be ahead of j at most."""
    far = distances(W)
    waits = (rules.staleness + 1.0) * far.T if not rules.backup and not rules.skip else np.full_like(far, math.inf)
    tokens = rules.max_gap * far if rules.max_gap is not None else np.full_like(far, math.inf)
    out = np.minimum(waits, tokens)
    np.fill_diagonal(out, 0.0)
    return out


def begins(W: Array, rules: Rules, seconds: Sequence[float], steps: int) -> Array:
    """[steps, n]: when worker i begins step k, if a step takes it seconds[i] and messages take no time."""
    n = len(W)
    B = np.zeros((steps, n))
    for k in range(1, steps):
        for i in range(n):
            of = k - 1 - rules.staleness
            arrivals = sorted(B[of, j] for j in range(n) if j != i and W[i, j] > 0) if of >= 0 else []
            needed = arrivals[: len(arrivals) - rules.backup]
            B[k, i] = max([B[k - 1, i] + seconds[i], *needed])
        if rules.max_gap is not None and k >= rules.max_gap:
            for i in range(n):
                givers = [B[k - rules.max_gap, j] for j in range(n) if j != i and W[j, i] > 0]
                B[k, i] = max(B[k, i], *givers)
    return B


def rerun(
    X: Array,
    W: Array,
    gradient: Callable[[int, int, Array], Array],
    rules: Rules,
    logs: Sequence[Sequence[Logged]],
    *,
    lr: float,
    steps: int,
) -> list[Array]:
    """X(0), X(1), …, [n, D] each, where row i of X(k) is worker i's parameters before its step k."""
    sent: list[dict[int, Array]] = [{} for _ in X]
    workers = [_Worker(i, X[i], W[i], gradient, rules, list(log), sent, lr) for i, log in enumerate(logs)]
    while any(len(w.history) <= steps for w in workers):
        moved = [w.move() for w in workers if len(w.history) <= steps]
        assert any(moved), "the log is not of a run that can have been"
    assert not any(w.log for w in workers), "more is logged than was done"
    return [np.stack(rows) for rows in zip(*(w.history for w in workers), strict=True)]


class _Worker:
    """One worker. `move` takes its next step if all required updates have been sent."""

    def __init__(
        self,
        i: int,
        x: Array,
        row: Array,
        gradient: Callable[[int, int, Array], Array],
        rules: Rules,
        log: list[Logged],
        sent: list[dict[int, Array]],
        lr: float,
    ) -> None:
        self.i, self.x, self.row, self.gradient, self.rules, self.log, self.lr = i, x, row, gradient, rules, log, lr
        self.sent, self.history, self.has = sent, [x], set[tuple[int, int]]()
        self.until = -1
        self.neighbours = [j for j in range(len(row)) if j != i and row[j] > 0]

    def _choice(self, what: str) -> int:
        kind, value = self.log.pop(0)
        assert kind == what
        return value

    def _take(self) -> None:
        kind, message = self.log.pop(0)
        assert kind == "take" and message not in self.has
        self.has.add(message)

    def _of(self, j: int, k: int) -> int | None:
        """The step of the update from j that step k uses."""
        steps = [step for source, step in self.has if source == j]
        if not self.rules.staleness:
            return k if k in steps else None
        return max(steps) if steps and max(steps) >= k - self.rules.staleness else None

    def _mean(self, weights: Mapping[int, float], of: Mapping[int, int]) -> Array:
        """The mean of the received and the own parameters, with unnormalised `weights`."""
        if any(step not in self.sent[j] for j, step in of.items()):
            raise _NotYet
        parts = {j: self.sent[j][step] for j, step in of.items()} | {self.i: self.x}
        return sum((w / sum(weights.values()) * parts[j] for j, w in weights.items()), np.zeros_like(self.x))

    def move(self) -> bool:
        before = list(self.log), set(self.has), self.until
        try:
            self._step(len(self.history) - 1)
        except _NotYet:
            self.log, self.has, self.until = before
            return False
        return True

    def _step(self, k: int) -> None:
        s, neighbours = self.rules.staleness, self.neighbours
        if k not in self.sent[self.i]:
            self._begin(k)
            if k < self.until:
                self.history.append(self.x)
            else:
                self.sent[self.i][k] = self.x
            return
        while sum(self._of(j, k) is not None for j in neighbours) < len(neighbours) - self.rules.backup:
            self._take()
        if self.rules.backup or s:
            self._take_extra()
        of = {j: step for j in neighbours if (step := self._of(j, k)) is not None}
        weights = {j: self.row[j] * (step - (k - s) + 1) for j, step in of.items()}
        mean = self._mean(weights | {self.i: self.row[self.i] * (s + 1)}, of)
        self.x = mean - self.lr * self.gradient(k, self.i, self.x)
        self.history.append(self.x)

    def _begin(self, k: int) -> None:
        if not self.rules.skip or k <= self.until:
            return
        jump = self._choice("hop-jump")
        assert jump <= self.rules.skip
        self.until = k + jump
        if jump:
            self._take_extra()
            newest = {j: max((step for source, step in self.has if source == j), default=-1) for j in self.neighbours}
            of = {j: step for j, step in newest.items() if step >= k}
            self.x = self._mean({j: self.row[j] for j in [*of, self.i]}, of)

    def _take_extra(self) -> None:
        for _ in range(self._choice("hop-extra")):
            self._take()


class _NotYet(Exception):
    """The sender has not reached that step."""
