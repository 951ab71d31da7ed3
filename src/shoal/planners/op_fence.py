"""OP-Fence: pipelines that cross each slow link once, cut where few bytes cross, in the fastest number of replicas.

1. Islands are detected in the bandwidth graph of the devices (Louvain, with corrections).
2. The islands, and the devices within each, are ordered along a shortest path.
3. Layers are split among islands in proportion to speed, at the nearby cut (fence) that the fewest bytes cross.
4. Within an island, dynamic programming minimises the load of the busiest device or link, subject to memory.
5. A cost model ranks device subsets, replica counts, groupings, directions and micro-batch sizes, so devices that only
   slow the others down are left out. Local search repairs and improves the best few, which are then simulated.

Up to five devices, every order is tried. On problems small enough to enumerate, the result is as good as the best plan.
When memory is tight, a plan that fits is found for up to twelve devices, and usually with more. With the
``interleaved`` schedule, up to four stages per device are tried.

Source: FusionLLM (arXiv 2410.12707). Replicas, leaving out devices and the local search are Shoal's additions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import permutations

from pydantic import Field

from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.costs.estimate import Estimator
from shoal.planners.search.baseline import devices_by_name
from shoal.planners.search.driver import best_plan
from shoal.planners.search.grouping import check_replicas, choices, counts, groupings
from shoal.planners.search.local_search import Search
from shoal.planners.search.order import island_path
from shoal.planners.search.squeeze import squeezed
from shoal.planners.search.state import Group, Pipe, State, alone
from shoal.utils import registry

most_devices = 64
"""Larger clusters take minutes."""
free_cuts = True

TURNS = (2, 3, 4)
"""Stages per device to try with the interleaved schedule."""
FINALISTS = 4
"""Local search starts from this many candidates, and as many single-replica ones."""
VARIED = 8
"""This many candidates are also tried with other micro-batch sizes and in reverse order."""

FEW = 5
"""Up to this many devices, every order is tried."""


class Options(registry.Options):
    replicas: int | None = Field(
        None,
        ge=1,
        description="Pipeline replicas, each holding the whole model. By default the fastest. Raise it if gradient"
        " synchronisation is cheap and the pipelines are too deep.",
    )
    tolerance: float = Field(
        0.1,
        ge=0.0,
        le=1.0,
        description="How far a cut between islands may move from its balanced position to where fewer bytes cross, as"
        " a fraction of all FLOPs.",
    )


def op_fence(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    check_replicas(problem, "plan.replicas", options.replicas)
    candidates = _Candidates(problem, options)
    return best_plan(candidates.search, candidates.initial(), score, starts=FINALISTS, further=candidates.further)


class _Candidates:
    def __init__(self, problem: Problem, options: Options) -> None:
        self.problem, self.options = problem, options
        estimator = Estimator(problem)
        self.search = Search(estimator, tolerance=options.tolerance, keep_all=options.replicas is not None)
        self.micros = self.search.micros
        there, back = estimator.chain.cut_bytes(self.micros[0])
        cuts = max(1, estimator.chain.count - 1)
        self.path = island_path(problem.cluster.peers, estimator.wires, float(there.sum() + back.sum()) / cuts / 2)
        self.island = {name: n for n, island in enumerate(self.path) for name in island}
        self._where = self.island.__getitem__, lambda name: problem.cluster.device(name).flops

    def initial(self) -> list[State]:
        """The best candidate for each set of groups."""
        cost, usual = self.search.cost, self.micros[len(self.micros) // 2]
        found = [self._balanced(tuple(map(alone, groups)), usual) for groups in self._groups()]
        for state in self.search.leading(found, VARIED):
            groups = tuple(pipe.teams for pipe in state.pipes)
            reverse = tuple(group[::-1] for group in groups)
            found += [self._balanced(order, micro) for micro in self.micros for order in (groups, reverse)]
        distinct: dict[frozenset[Group], State] = {}
        for state in sorted(found, key=cost):
            distinct.setdefault(frozenset(pipe.teams for pipe in state.pipes), state)
        return list(distinct.values())

    def further(self, improved: Sequence[State]) -> list[State]:
        """Unusual device orders, pipelines for tight memory if nothing fits yet, and interleaved variants."""
        best = min(improved, key=self.search.cost)
        lacking, _ = self.search.cost(best)
        starts = self._all_orders(self.micros[-1] if lacking else best.micro)
        if lacking and self.options.replicas in (None, 1):
            starts += self._squeezed()
        found = [self.search.improve(state) for state in starts]
        if self.problem.schedule == "interleaved":
            found += [self._interleaved(state, turns) for state in (*improved, *found) for turns in TURNS]
        return found

    def _all_orders(self, micro: int) -> list[State]:
        """The best single pipeline over all orders of all device subsets, since with tight memory only an unusual order
        may fit. Empty for large clusters, if several replicas are required, or if none fits."""
        names, batch = self.problem.cluster.peers, self.problem.batch
        if len(names) > FEW or self.options.replicas not in (None, 1):
            return []
        found = [
            State((Pipe(batch, order, tuple(cuts)),), micro)
            for depth in range(1, min(len(names), self.search.layers) + 1)
            for order in permutations(alone(names), depth)
            if (cuts := self.search.fences.cuts(order, batch, micro))
        ]
        return [min(found, key=self.search.cost)] if found else []

    def _interleaved(self, state: State, turns: int) -> State:
        """`state` with `turns` virtual stages per device (Megatron-LM), in pipelines that have enough layers."""
        pipes = []
        for pipe in state.pipes:
            teams = pipe.teams * turns
            if len(pipe.teams) > 1 and len(teams) <= self.search.layers:
                cuts = self.search.fences.loose_cuts(teams, state.micro)
                pipe = replace(pipe, teams=teams, cuts=tuple(cuts))
            pipes.append(pipe)
        return replace(state, pipes=tuple(pipes))

    def _squeezed(self) -> list[State]:
        """Pipelines that fit when memory is tight, with the smallest allowed micro-batches."""
        batch, micro = self.problem.batch, self.micros[-1]
        found = squeezed(self.search.fences, batch, micro)
        return [State((Pipe(batch, alone(order), cuts),), micro) for order, cuts in found]

    def _groups(self) -> Iterator[tuple[tuple[str, ...], ...]]:
        """The groupings to try, over device subsets and replica counts."""
        cluster, seen = self.problem.cluster, set[tuple[tuple[str, ...], ...]]()
        if self.options.replicas in (None, 1):
            yield (tuple(devices_by_name(self.problem)),)  # the baselines' order
            room = {device.name: -device.memory_bytes for device in cluster.devices}
            yield (tuple(sorted(room, key=lambda name: (room[name], name))),)  # 1F1B's first stages hold most
        for devices in choices(self.path, cluster):
            islands = len({self.island[name] for name in devices})
            wanted = self.options.replicas
            for routes in counts(len(devices), islands, self.problem.batch) if wanted is None else [wanted]:
                for groups in groupings(devices, routes, *self._where) if routes <= len(devices) else ():
                    if groups not in seen:
                        seen.add(groups)
                        yield groups

    def _balanced(self, groups: Sequence[Group], micro: int) -> State:
        """The better of the cuts with and without fences, with batch shares that balance the replicas."""
        states = [self.search.begin(groups, micro)]
        if any(len({self.island[name] for (name,) in group}) > 1 for group in groups):
            states.append(self.search.begin(groups, micro, self.island))
        return self.search.level(min(states, key=self.search.cost))


strategy = op_fence
