"""TAG: a tree search that places groups of layers on sets of machines, and sends large gradients as factors.

For each group, heaviest first, the search chooses a subset of up to four machines (neighbours are merged if there are
more), and whether to replicate the group on their devices or pipeline it across them. Undecided groups follow a decided
neighbour. A graph network that was trained on other models and clusters suggests which choices to try first. The
stage replicas work as described for ``zorse``.

A linear map's weight gradient is the product of its inputs and its output gradients. For a wide map and few rows, as in
a classifier's last layers, these factors are much smaller than the gradient. They are sent instead where that is
faster, and every replica multiplies them, which is lossless. This needs ``all-reduce`` or ``direct-all-reduce`` without
a codec. It rarely helps language models, where every token is a row.

Source: Zhang et al., "Expediting Distributed DNN Training with Device Topology-Aware Graph Deployment", TPDS 2023.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache, partial
from itertools import combinations, groupby, pairwise
from typing import Literal

import numpy as np
from pydantic import Field

from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.costs.estimate import Estimator
from shoal.planners.costs.factors import with_factors
from shoal.planners.search.driver import best_plan
from shoal.planners.search.local_search import Search
from shoal.systems.shared.gpu_groups import machines
from shoal.systems.shared.layer_units import units
from shoal.systems.shared.pooled_stages import Pool, Pooled, Pooling
from shoal.systems.tag.features import Features
from shoal.systems.tag.prior import SearchGraph, prior
from shoal.utils import registry

most_devices = 16

PLAYOUTS = 300
MACHINES = 4
"""Neighbouring machines are merged down to `MACHINES`, because a group may go to any subset of them."""
Decided = tuple[int, ...]
"""The choices made so far."""


class Options(registry.Options):
    groups: int = Field(default=6, ge=1, le=64, description="Groups of adjacent layers, each placed as a whole.")
    playouts: int | None = Field(
        default=None,
        ge=1,
        le=100_000,
        description="Candidates that the tree search evaluates. By default 300, or fewer if a step has many"
        " micro-batches.",
    )
    factors: bool = Field(default=True, description="Allow sending factors instead of gradients.")
    prior: Literal["learned", "uniform"] = Field(
        default="learned", description='What guides the search: the graph network, or "uniform" for comparison.'
    )


def tag(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    tree = Tree(problem, options)
    explored = explore(len(tree.groups), tree.prior, tree.value, options.playouts or tree.pooling.affords(PLAYOUTS))
    row = [(name,) for name in tree.actions[0][0]][: len(problem.graph.layers)]
    roomy = Pooled.of(tree.pooling.roomy(row))  # the tree cuts by speed, so none of its candidates may fit
    return best_plan(tree.pooling, [*map(tree.pooled, explored), roomy], score)


class Tree:
    """The decision tree of one problem.

    Attributes:
        groups: the layer groups, heaviest first.
        actions: the choices for a group: its devices, and whether it is replicated on them.
    """

    def __init__(self, problem: Problem, options: Options) -> None:
        estimator = Estimator(problem)
        search = Search(estimator)
        chain = estimator.chain
        self.pooling = Pooling(search, partial(with_factors, estimator)) if options.factors else Pooling(search)
        weight = np.sum([np.diff(sums) / (sums[-1] or 1.0) for sums in (chain.flops, chain.trainable)], axis=0)
        self.groups = sorted(units(chain, options.groups, weight.tolist()), key=lambda own: -weight[[*own]].sum())
        own = machines(estimator, MACHINES)
        own = own if len(own) > 1 else machines(estimator, MACHINES, apart=True)
        sets = [sum(some, ()) for count in range(len(own), 0, -1) for some in combinations(own, count)]
        self.actions = [(pool, copied) for pool in sets for copied in (True, False) if copied or len(pool) > 1]
        self._features = Features(search, self.groups, own, self.actions)
        self._learned = options.prior == "learned"
        self._crossing = np.add(*chain.cut_bytes(1))
        self._spread = cache(self._make_spread)
        self._usual_s = min(self.pooling.cost(self.pooled((n,))) for n in range(min(2, len(self.actions))))[1]

    def prior(self, decided: Decided) -> np.ndarray:
        """The probability of each action for the next group."""
        return prior(self.graph(decided)) if self._learned else np.full(len(self.actions), 1.0 / len(self.actions))

    def graph(self, decided: Decided) -> SearchGraph:
        return self._features.graph(decided, self.chosen(decided) if decided else [])

    def value(self, decided: Decided) -> float:
        """0 for the speed of data parallelism or one pipeline over all devices, whichever is faster; -1 if overfull."""
        pooled = self.pooled(decided)
        if self.pooling.too_large(pooled):
            return -1.0
        lacking, step_s = self.pooling.cost(pooled)
        return -1.0 if lacking else (self._usual_s - step_s) / (max(self._usual_s, step_s) or 1.0)

    def chosen(self, decided: Decided) -> list[int]:
        """The action of each layer. Between decided groups it changes where the fewest bytes cross, else halfway."""
        known = sorted(zip(self.groups, decided, strict=False))
        actions = list[int]()
        for (before, action), (after, _) in pairwise(known):
            first = before[-1] + 1
            last = after[0]
            *_, cut = min((self._crossing[k], abs(2 * k - first - last), k) for k in range(first, last + 1))
            actions += [action] * (cut - len(actions))
        return actions + [known[-1][1]] * (self.pooling.search.layers - len(actions))

    def pooled(self, decided: Decided) -> Pooled:
        layers: list[Pool] = []
        for action, same in groupby(self.chosen(decided)):
            pool, copied = self.actions[action]
            count = len(list(same))
            if copied:
                layers += [pool] * count
            else:
                layers += self._spread(pool, len(layers), len(layers) + count)
        return Pooled.of(layers)

    def _make_spread(self, pool: Pool, first: int, end: int) -> list[Pool]:
        """Pipeline layers [first, end) across `pool`, or across its fastest devices if it has too many."""
        used = sorted(pool, key=lambda name: -self.pooling.search.flops((name,)))[: end - first]
        return self.pooling.balanced([(name,) for name in pool if name in used], first, end)


def explore(
    depth: int, prior: Callable[[Decided], np.ndarray], value: Callable[[Decided], float], playouts: int
) -> dict[Decided, float]:
    """Deterministic Monte Carlo tree search: the values of up to `playouts` prefixes of a sequence of decisions.

    A playout descends by ``q + c p √N / (1 + n)`` (PUCT) to a new prefix: q is the best value below a choice, p its
    prior, n its visit count and N that of its parent. Exhausted subtrees are not visited again.

    Args:
        prior: the probability of each next choice.
        value: between -1 and 1; larger is better.
    """
    nodes: dict[Decided, _Node] = {(): _Node(prior(()), 0.0)}
    values: dict[Decided, float] = {}
    while len(values) < playouts and nodes[()].open.any():
        path: Decided = ()
        while not path or path in values:
            if path not in nodes:
                nodes[path] = _Node(prior(path), values[path])
            path = (*path, nodes[path].next())
        values[path] = value(path)
        whole = len(path) == depth
        for at in reversed(range(len(path))):
            whole = nodes[path[:at]].learn(path[at], values[path], whole=whole)
    return values


class _Node:
    """A search node. Untried choices have the value `expected`."""

    def __init__(self, prior: np.ndarray, expected: float) -> None:
        self.prior = prior
        self.best = np.full(len(prior), expected)
        self.visits = np.zeros(len(prior))
        self.open = np.ones(len(prior), dtype=bool)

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


cuts_inside_layers = True
kind = "planners"
strategy = tag
