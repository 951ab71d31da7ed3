"""Drafts in which every stage has a pool of devices, each of which takes as many of the samples as it is fast.

Pools may be of any sizes, and a device may be in several. A sample stays on its device from one stage to the next where
it can, else on its host or island. The ways that samples take are the draft's routes, which share devices.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import groupby, pairwise

import numpy as np

from shoal.cluster import Cluster
from shoal.planners._partition import partition
from shoal.planners._protocol import Draft, Score, Stage
from shoal.planners._search import Cost, Search, descend, fastest

Pool = tuple[str, ...]
Way = tuple[str, ...]
"""The device of each stage."""

FINALISTS, CHANGES = 3, 60
"""So many drafts are improved by trying so many changes, and judged by the caller's score."""
MICRO_BATCHES = 32
"""An estimate takes as long as there are micro-batches: of more than so many, fewer drafts are tried."""


@dataclass(frozen=True, slots=True)
class Pooled:
    """Pool n computes the layers from ``cuts[n]`` up to ``cuts[n + 1]``."""

    pools: tuple[Pool, ...]
    cuts: tuple[int, ...]

    @classmethod
    def of(cls, layers: Sequence[Pool]) -> Pooled:
        """With these pools, one for each layer."""
        runs = [(pool, len(list(same))) for pool, same in groupby(layers)]
        return cls(tuple(pool for pool, _ in runs), (0, *np.cumsum([count for _, count in runs]).tolist()))

    @property
    def layers(self) -> list[Pool]:
        """The pool of each."""
        return [pool for pool, (i, j) in zip(self.pools, pairwise(self.cuts), strict=True) for _ in range(i, j)]


class Pooling:
    """`search` for such drafts.

    Args:
        finish: what a planner adds to a draft before it is estimated.
    """

    def __init__(self, search: Search, finish: Callable[[Draft], Draft] = lambda draft: draft) -> None:
        self.search, self.problem, self._finish = search, search.problem, finish
        self.micro = search.micros[-1]
        self.costed = cache(self._costed)

    def affords(self, drafts: int) -> int:
        """So many, or fewer where a step has many micro-batches."""
        return max(drafts // 10, round(drafts * min(1.0, MICRO_BATCHES * self.micro / self.problem.batch)))

    def cost(self, pooled: Pooled) -> Cost:
        return self.costed(pooled)[0]

    def _costed(self, pooled: Pooled) -> tuple[Cost, Draft]:
        """Devices with several stages do one after another, unless that takes more memory than the job's schedule."""
        layers = [tuple(range(i, j)) for i, j in pairwise(pooled.cuts)]
        shares: dict[Pool, dict[str, int]] = {}
        for pool, own in zip(pooled.pools, layers, strict=True):
            shares[pool] = shares.get(pool) or self.shares(pool, own)
        found = ways(self.problem.cluster, [shares[pool] for pool in pooled.pools])
        routes = tuple((share, tuple(map(Stage, way, layers))) for way, share in found.items())
        draft = self._finish(Draft(routes=routes, micro=self.micro))
        drafts = [draft]
        if sum(map(len, pooled.pools)) > len({name for pool in pooled.pools for name in pool}):
            drafts.insert(0, replace(draft, schedule="ministages"))
        costed: list[tuple[Cost, Draft]] = []
        for each in drafts:
            if not costed or costed[0][0][0]:
                costed.append((self.search.weigh(self.search.estimator(each)), each))
        return min(costed, key=lambda pair: pair[0])

    def shares(self, pool: Pool, layers: Sequence[int]) -> dict[str, int]:
        """Device → its samples of a step, with which the last one is done with these layers soonest."""
        seconds, batch = self.search.fences.costs.seconds, self.problem.batch
        each = {name: float(seconds(name)[layers[0], layers[-1] + 1]) or 1.0 for name in pool}
        speed = sum(1.0 / one for one in each.values())
        found = {name: int(batch / each[name] / speed) for name in pool}
        for _ in range(batch - sum(found.values())):
            found[min(pool, key=lambda name: (found[name] + 1) * each[name])] += 1
        return {name: samples for name, samples in found.items() if samples}

    def balanced(self, pools: Sequence[Pool], first: int = 0, end: int | None = None) -> list[Pool]:
        """For each layer of [first, end) its pool, so that all compute equally long; there are enough layers."""
        within = slice(first, (self.search.layers if end is None else end) + 1)
        seconds = self.search.fences.costs.seconds
        with np.errstate(divide="ignore"):
            costs = [1.0 / np.sum([1.0 / seconds(name)[within, within] for name in pool], axis=0) for pool in pools]
        return Pooled(tuple(pools), tuple(partition(costs))).layers

    def roomy(self, pools: Sequence[Pool]) -> list[Pool]:
        """For each layer its pool, so that the smallest devices of all pools are equally full."""
        costs, room = self.search.fences.costs, self.search.estimator.memory.room
        state = np.where(costs.impossible, np.inf, costs.kept.state)
        return Pooled(tuple(pools), tuple(partition([state / min(map(room, pool)) for pool in pools]))).layers

    def best(self, beginnings: Sequence[Pooled], score: Callable[[Draft], Score], *, keep_all: bool = False) -> Draft:
        """The draft with the best score, of what small changes make of the few that cost least.

        Args:
            keep_all: no stage may end up without layers.
        """

        def cost(stages: int, pooled: Pooled) -> Cost:
            return (np.inf, np.inf) if keep_all and len(pooled.pools) < stages else self.cost(pooled)

        leading, budget = sorted(dict.fromkeys(beginnings), key=self.cost)[:FINALISTS], self.affords(CHANGES)
        found = [descend(each, partial(cost, len(each.pools)), self._moves, budget) for each in leading]
        return fastest([self.costed(pooled)[1] for _, pooled in found], score)

    def _moves(self, pooled: Pooled) -> Iterator[Callable[[Pooled], Pooled | None]]:
        """A cut moves by a layer; a host is left out."""
        yield from (partial(_shifted, at, by) for at in range(1, len(pooled.pools)) for by in (1, -1))
        hosts: dict[str, set[str]] = {}
        for name in sorted({name for pool in pooled.pools for name in pool}):
            hosts.setdefault(self.problem.cluster.device(name).host, set()).add(name)
        yield from (partial(_without, names) for names in hosts.values())


def _shifted(at: int, by: int, pooled: Pooled) -> Pooled | None:
    """A stage that loses its last layer is gone."""
    cuts = pooled.cuts
    if at >= len(pooled.pools):
        return None
    return Pooled.of(replace(pooled, cuts=(*cuts[:at], cuts[at] + by, *cuts[at + 1 :])).layers)


def _without(names: set[str], pooled: Pooled) -> Pooled | None:
    """Layers that nobody is left for go to the pool before them."""
    layers = [tuple(name for name in pool if name not in names) for pool in pooled.layers]
    last = next(filter(None, layers), None)
    return None if last is None else Pooled.of([last := pool or last for pool in layers])


def ways(cluster: Cluster, shares: Sequence[Mapping[str, int]]) -> dict[Way, int]:
    """Way → its samples, so that at each stage every device has its `shares`, which sum alike."""
    found: dict[Way, int] = {(name,): samples for name, samples in shares[0].items()}
    for at, wanted in enumerate(shares[1:], start=1):
        if (before := shares.index(wanted)) < at:
            found = {(*way, way[before]): samples for way, samples in found.items()}
        else:
            found = _onward(cluster, found, dict(wanted))
    return found


def _onward(cluster: Cluster, left: dict[Way, int], room: dict[str, int]) -> dict[Way, int]:
    """The ways one stage further, each sample to the nearest device that has `room`; both are used up."""
    found: dict[Way, int] = {}
    nearness: tuple[Callable[[str], Hashable], ...] = (
        lambda name: name,
        lambda name: cluster.device(name).host,
        cluster.island_of,
        lambda name: None,
    )
    for place in nearness:
        free: dict[Hashable, list[str]] = {}
        for name in reversed(room):
            if room[name]:
                free.setdefault(place(name), []).append(name)
        for way in left:
            near = free.get(place(way[-1]), [])
            while left[way] and near:
                found[*way, near[-1]] = taken = min(left[way], room[near[-1]])
                left[way] -= taken
                room[near[-1]] -= taken
                if not room[near[-1]]:
                    near.pop()
    return found
