"""Choose a pipeline's cuts: balance the stages within their memory, with cheap cuts (fences) between islands."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import cache, lru_cache
from itertools import pairwise

import numpy as np

from shoal.planners._protocol import Link
from shoal.planners.costs.chain import runs
from shoal.planners.costs.estimate import Estimator
from shoal.planners.costs.partition import StageCosts, narrowest, partition
from shoal.planners.costs.tensor_parallel import Team
from shoal.planners.memory.stage_memory import Occupancy, StageBytes, most, occupancy
from shoal.planners.search.state import Group
from shoal.schedule._stages import chain

SLACK = (1.0, 1.3)
"""Factors by which the bottleneck stage may exceed its minimum if that shortens a single micro-batch's latency."""

FINE = 200
"""The maximum number of cut positions. Longer models use those that the fewest bytes cross; local search then moves
cuts by single layers."""

KNOWN = 1000
"""Cache size for stage matrices; tens of MB."""


class Fences:
    """Computes and caches pipeline cuts for one problem."""

    def __init__(self, estimator: Estimator, tolerance: float) -> None:
        self.estimator, self.problem, self.chain = estimator, estimator.problem, estimator.chain
        self.costs = StageCosts(self.chain)
        self.tolerance = tolerance
        self._handed, self._crossing = cache(self.chain.handed), cache(self.chain.cut_bytes)
        self._places = _places(np.add(*self._crossing(1)))
        self._here = np.ix_(self._places, self._places)
        self._held = lru_cache(KNOWN if self.chain.count <= FINE else 1)(self._count_most)
        self._most = lru_cache(KNOWN)(lambda *what: self._held(*what)[self._here])
        self._seconds = cache(lambda name: self.costs.seconds(name)[self._here])
        self._compute, self._team_fits = lru_cache(KNOWN)(self._make_compute), lru_cache(KNOWN)(self._make_team_fits)
        self._cuts: dict[Hashable, list[int]] = {}
        self._like = estimator.alike.team

    def cuts(self, teams: Group, share: int, micro: int, island: Mapping[str, int] | None = None) -> list[int]:
        """Cuts ``[0, …, L]`` for a pipeline through `teams` that takes `share` samples per step.

        Args:
            island: device → island. If given, layers are first split among islands in proportion to speed, where the
                fewest bytes cross within the tolerance, and then within each island.

        Returns:
            The best of several balances; empty if none fits into memory.
        """
        micro = min(micro, share)
        fences = None if island is None else tuple(island[a[0]] != island[b[0]] for a, b in pairwise(teams))
        key = (self.looks(teams), share, micro, fences)
        if key not in self._cuts:
            self._cuts[key] = self._make_cuts(teams, share, micro, island)
        return self._cuts[key]

    def looks(self, teams: Group) -> Hashable:
        """A cache key that is equal for pipelines with equivalent devices and links."""
        return tuple(self._like(team) for team in teams), self._ways([team[0] for team in teams])

    def _ways(self, devices: Sequence[str]) -> Hashable:
        """Latency and bandwidth between consecutive devices, in both directions."""
        ways = [self.estimator.wires.way(*ends) for a, b in pairwise(devices) for ends in ((a, b), (b, a))]
        return tuple((way.latency_s, way.rate) for way in ways)

    def _make_cuts(self, teams: Group, share: int, micro: int, island: Mapping[str, int] | None) -> list[int]:
        busy, adds = self._matrices(teams, share, micro)
        if island is not None:
            self._put_fences(busy, teams, island, micro)
        least = narrowest(busy)
        if not math.isfinite(least):
            return []
        found = [partition(busy, adds, least * slack * (1.0 + 1e-9)) for slack in SLACK]
        return self._whole(min(found, key=lambda cuts: self._length(cuts, busy, adds, share / micro)))

    def loose_cuts(self, teams: Group, micro: int) -> list[int]:
        """Cuts that balance compute time and ignore memory, as a starting point for local search."""
        return self._whole(partition([self._compute(self._like(team), micro) for team in teams]))

    def _make_compute(self, team: Team, micro: int) -> np.ndarray:
        """Seconds per micro-batch for every layer range; infinite for empty ranges."""
        if len(team) == 1:
            return micro * self._seconds(team[0])
        seconds = sum(self.estimator.teams.seconds(team, runs, micro, kind) for kind in "FB")
        return np.where(self.costs.impossible, math.inf, seconds)[self._here]

    def _length(
        self, cuts: Sequence[int], busy: Sequence[np.ndarray], adds: Sequence[np.ndarray], count: float
    ) -> float:
        spans = list(pairwise(cuts))
        first = sum(add[i, j] for add, (i, j) in zip(adds, spans, strict=True))
        return float(first + (count - 1.0) * max(cost[i, j] for cost, (i, j) in zip(busy, spans, strict=True)))

    def _matrices(self, teams: Group, share: int, micro: int) -> tuple[list[np.ndarray], list[np.ndarray]]:
        """Two matrices over layer ranges for each stage: the busy time of the stage or its incoming link per
        micro-batch (infinite if it does not fit), and its contribution to a micro-batch's latency."""
        depth, devices = len(teams), [team[0] for team in teams]
        there, back = (sizes[self._places] for sizes in self._crossing(micro))  # as if only the next stage read it
        busy, adds = [], []
        coded = self._codec(devices, there, back)
        for at, device in enumerate(devices):
            compute = self._compute(self._like(teams[at]), micro)
            cost, add = compute, compute
            if at:
                forward = self.estimator.wires.way(devices[at - 1], device)
                backward = self.estimator.wires.way(device, devices[at - 1])
                ahead_s = coded((devices[at - 1], device), there, False) / forward.rate
                back_s = coded((device, devices[at - 1]), back, True) / backward.rate
                cost = np.maximum(compute, np.maximum(ahead_s, back_s)[:, None])
                add = compute + (forward.latency_s + ahead_s + backward.latency_s + back_s)[:, None]
            if self.problem.memory == "resident":  # otherwise the excess is offloaded
                cost = np.where(
                    self._fits(teams[at], self._keeps(at, depth, share, micro, team=len(teams[at]) > 1), share, micro),
                    cost,
                    math.inf,
                )
            busy.append(cost)
            adds.append(add)
        return busy, adds

    def _fits(self, team: Team, keeps: Occupancy, share: int, micro: int) -> np.ndarray:
        """Whether each layer range fits on `team`."""
        if len(team) == 1:
            return self._most(keeps, share, micro) <= self.estimator.memory.capacity(team[0])
        return self._team_fits(self._like(team), keeps, share, micro)

    def _make_team_fits(self, team: Team, keeps: Occupancy, share: int, micro: int) -> np.ndarray:
        handed, fits = self._handed(micro), ~self.costs.impossible
        for kept, name in zip(self.estimator.teams.kept(team, runs, self.costs.kept), team, strict=True):
            held = self._count_most(keeps, share, micro, kept, handed)
            fits = fits & (held <= self.estimator.memory.capacity(name))
            handed = tuple(np.zeros_like(nbytes) for nbytes in handed)  # only the leader receives activations
        return fits[self._here]

    def held(self, place: int, depth: int, share: int, micro: int) -> np.ndarray:
        """Peak bytes of stage `place` of `depth` for every layer range [i, j)."""
        return self._held(self._keeps(place, depth, share, micro), share, micro)

    def _keeps(self, place: int, depth: int, share: int, micro: int, *, team: bool = False) -> Occupancy:
        return occupancy(self.problem.schedule, place, chain(depth), math.ceil(share / micro), team=team)

    def _whole(self, cuts: Sequence[int]) -> list[int]:
        """Convert indices of cut positions to layer indices."""
        return [int(self._places[cut]) for cut in cuts]

    def _count_most(
        self,
        keeps: Occupancy,
        share: int,
        micro: int,
        kept: StageBytes[np.ndarray] | None = None,
        handed: Sequence[np.ndarray] = (),
    ) -> np.ndarray:
        inputs, borders, copies = handed or self._handed(micro)
        recompute = self.problem.recompute
        return copies + most(
            kept or self.costs.kept, inputs, borders, keeps, recompute=recompute, micro=micro, share=share
        )

    def _codec(
        self, devices: Sequence[str], there: np.ndarray, back: np.ndarray
    ) -> Callable[[Link, np.ndarray, bool], np.ndarray]:
        """The compressed size on each link, assuming that every link carries an average cut."""
        if self.problem.codecs is None:
            return lambda _, sizes, __: sizes
        links = {pair: float(there[1:-1].mean()) for pair in pairwise(devices)}
        links |= {(b, a): float(back[1:-1].mean()) for a, b in pairwise(devices)}
        coded = self.problem.codecs(links)
        return lambda link, sizes, back: np.array([coded(link, float(size), back) for size in sizes])

    def _put_fences(self, busy: list[np.ndarray], teams: Group, island: Mapping[str, int], micro: int) -> None:
        """Force the last stage of each island to end at the island's fence."""
        flops = self.chain.flops[self._places]
        speed = np.cumsum([sum(self.problem.cluster.device(name).flops for name in team) for team in teams])
        crossing = np.add(*self._crossing(micro))[self._places]
        columns = np.arange(len(self._places))
        for at in range(len(teams) - 1):
            if island[teams[at][0]] != island[teams[at + 1][0]]:
                aim = flops[-1] * speed[at] / speed[-1]
                allowed = np.abs(flops - aim) <= self.tolerance * flops[-1]
                allowed[np.argmin(np.abs(flops - aim))] = True
                fence = int(np.argmin(np.where(allowed, crossing, math.inf)))
                busy[at] = np.where(columns[None, :] == fence, busy[at], math.inf)


def _places(crossing: np.ndarray) -> np.ndarray:
    """Cut positions: all of them, or for long models both ends and the cheapest one in each of equal intervals."""
    last = len(crossing) - 1
    if last <= FINE:
        return np.arange(last + 1)
    bounds = np.linspace(1, last, FINE, dtype=int)
    return np.array([0, *(a + int(np.argmin(crossing[a:b])) for a, b in pairwise(bounds.tolist())), last])
