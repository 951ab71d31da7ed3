"""Candidates in which every stage has a pool of devices that share its samples in proportion to their speed.

Pools may have any size, and a device may be in several. From stage to stage a sample stays on its device if it can,
else on its host or island. The samples' paths become the candidate's routes, which share devices.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import groupby, pairwise

import numpy as np

from shoal.cluster import Cluster
from shoal.planners._protocol import Draft, Stage
from shoal.planners.costs.partition import ROUNDING, partition
from shoal.planners.search.driver import Cost, descend
from shoal.planners.search.local_search import Search

Pool = tuple[str, ...]
Way = tuple[str, ...]
"""The device of each stage."""

CHANGES = 60
"""Moves that local search tries from each starting point."""
MICRO_BATCHES = 32
"""An estimate's cost is linear in the micro-batches; beyond this many, fewer candidates are tried."""


@dataclass(frozen=True, slots=True)
class Pooled:
    """Pool n computes the layers from ``cuts[n]`` up to ``cuts[n + 1]``."""

    pools: tuple[Pool, ...]
    cuts: tuple[int, ...]

    @classmethod
    def of(cls, layers: Sequence[Pool]) -> Pooled:
        """From the pool of each layer."""
        runs = [(pool, len(list(same))) for pool, same in groupby(layers)]
        return cls(tuple(pool for pool, _ in runs), (0, *np.cumsum([count for _, count in runs]).tolist()))

    @property
    def layers(self) -> list[Pool]:
        """The pool of each layer."""
        return [pool for pool, (i, j) in zip(self.pools, pairwise(self.cuts), strict=True) for _ in range(i, j)]


class Pooling:
    """The search space of pooled candidates.

    Args:
        finish: a planner's changes to each candidate before it is estimated.
        keep_all: local search may not remove a stage.
    """

    def __init__(
        self, search: Search, finish: Callable[[Draft], Draft] = lambda draft: draft, *, keep_all: bool = False
    ) -> None:
        self.search, self.problem, self._finish = search, search.problem, finish
        self.micro, self._keep_all = search.micros[-1], keep_all
        self.costed = cache(self._costed)

    def affords(self, drafts: int) -> int:
        """A budget of `drafts` candidates, reduced if a step has many micro-batches."""
        return max(drafts // 10, round(drafts * min(1.0, MICRO_BATCHES * self.micro / self.problem.batch)))

    def cost(self, pooled: Pooled) -> Cost:
        return self.costed(pooled)[0]

    def too_large(self, pooled: Pooled) -> bool:
        """Whether model state alone overfills a device. It is far cheaper to compute than `cost`."""
        if self.problem.memory != "resident" or self.problem.sharded.vectors:
            return False
        state, held = self.search.fences.costs.kept.state, defaultdict[str, float](float)
        for bounds, shares in zip(pairwise(pooled.cuts), self._stages(pooled)[1], strict=True):
            for name in shares:
                held[name] += state[bounds]
        capacity = self.search.estimator.memory.capacity
        return any(nbytes > capacity(name) * (1.0 + ROUNDING) for name, nbytes in held.items())

    def _stages(self, pooled: Pooled) -> tuple[list[tuple[int, ...]], list[dict[str, int]]]:
        """The layers of each stage, and its devices' samples. A pool has the same shares in all of its stages."""
        layers = [tuple(range(i, j)) for i, j in pairwise(pooled.cuts)]
        shares: dict[Pool, dict[str, int]] = {}
        for pool, own in zip(pooled.pools, layers, strict=True):
            shares[pool] = shares.get(pool) or self.shares(pool, own)
        return layers, [shares[pool] for pool in pooled.pools]

    def _costed(self, pooled: Pooled) -> tuple[Cost, Draft]:
        """Devices with several stages use ``ministages``, or the job's schedule if that helps to fit into memory."""
        layers, shares = self._stages(pooled)
        found = ways(self.problem.cluster, shares)
        routes = tuple((share, tuple(map(Stage, way, layers, strict=False))) for way, share in found.items())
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
        """Device → its samples per step, so that the slowest device finishes `layers` soonest."""
        seconds, batch = self.search.fences.costs.seconds, self.problem.batch
        each = {name: float(seconds(name)[layers[0], layers[-1] + 1]) or 1.0 for name in pool}
        speed = sum(1.0 / one for one in each.values())
        found = {name: int(batch / each[name] / speed) for name in pool}
        for _ in range(batch - sum(found.values())):
            found[min(pool, key=lambda name: (found[name] + 1) * each[name])] += 1
        return {name: samples for name, samples in found.items() if samples}

    def balanced(self, pools: Sequence[Pool], first: int = 0, end: int | None = None) -> list[Pool]:
        """The pool of each layer in [first, end), balancing compute time. There must be a layer for each pool."""
        within = slice(first, (self.search.layers if end is None else end) + 1)
        seconds = self.search.fences.costs.seconds
        with np.errstate(divide="ignore"):
            costs = [1.0 / np.sum([1.0 / seconds(name)[within, within] for name in pool], axis=0) for pool in pools]
        return Pooled(tuple(pools), tuple(partition(costs))).layers

    def roomy(self, pools: Sequence[Pool]) -> list[Pool]:
        """The pool of each layer, balancing the memory use of each pool's smallest device."""
        costs, room = self.search.fences.costs, self.search.estimator.memory.room
        state = np.where(costs.impossible, np.inf, costs.kept.state)
        return Pooled(tuple(pools), tuple(partition([state / min(map(room, pool)) for pool in pools]))).layers

    def leading(self, candidates: Sequence[Pooled], count: int) -> list[Pooled]:
        possible = [pooled for pooled in candidates if not self.too_large(pooled)]
        enough_fit = sum(not self.cost(pooled)[0] for pooled in possible) >= count
        return sorted(possible if enough_fit else candidates, key=self.cost)[:count]

    def improve(self, candidate: Pooled, budget: int | None = None) -> Pooled:
        def cost(pooled: Pooled) -> Cost:
            return (
                (np.inf, np.inf) if self._keep_all and len(pooled.pools) < len(candidate.pools) else self.cost(pooled)
            )

        return descend(candidate, cost, self._moves, self.affords(CHANGES) if budget is None else budget)

    def finalists(self, candidates: Sequence[Pooled]) -> list[Draft]:
        return [self.costed(pooled)[1] for pooled in candidates]

    def _moves(self, pooled: Pooled) -> Iterator[Callable[[Pooled], Pooled | None]]:
        """Move a cut by one layer, or remove a host."""
        yield from (partial(_shifted, at, by) for at in range(1, len(pooled.pools)) for by in (1, -1))
        hosts: dict[str, set[str]] = {}
        for name in sorted({name for pool in pooled.pools for name in pool}):
            hosts.setdefault(self.problem.cluster.device(name).host, set()).add(name)
        yield from (partial(_without, names) for names in hosts.values())


def _shifted(at: int, by: int, pooled: Pooled) -> Pooled | None:
    """Move a cut; a stage that loses its last layer is removed."""
    cuts = pooled.cuts
    if at >= len(pooled.pools):
        return None
    return Pooled.of(replace(pooled, cuts=(*cuts[:at], cuts[at] + by, *cuts[at + 1 :])).layers)


def _without(names: set[str], pooled: Pooled) -> Pooled | None:
    """Remove devices; the layers of an emptied pool go to the previous pool."""
    layers = [tuple(name for name in pool if name not in names) for pool in pooled.layers]
    last = next(filter(None, layers), None)
    return None if last is None else Pooled.of([last := pool or last for pool in layers])


def ways(cluster: Cluster, shares: Sequence[Mapping[str, int]]) -> dict[Way, int]:
    """Path → its samples, such that each device gets its `shares` at every stage. All stages have the same total."""
    found: dict[Way, int] = {(name,): samples for name, samples in shares[0].items()}
    for at, wanted in enumerate(shares[1:], start=1):
        if (before := shares.index(wanted)) < at:
            found = {(*way, way[before]): samples for way, samples in found.items()}
        else:
            found = _onward(cluster, found, dict(wanted))
    return found


def _onward(cluster: Cluster, left: dict[Way, int], room: dict[str, int]) -> dict[Way, int]:
    """Extend the paths by one stage, each sample to the nearest device with `room`. Consumes both arguments."""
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
