"""OP-Fence: islands one after another, fences where few bytes cross, as many routes as are fastest."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import permutations

from pydantic import Field

from shoal.errors import UserError
from shoal.planners._baseline import checked, devices_by_name
from shoal.planners._estimate import Estimator
from shoal.planners._grouping import choices, counts, groupings
from shoal.planners._order import island_path
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners._search import Costed, Search, by_cost
from shoal.planners._squeeze import squeezed
from shoal.planners._state import Group, Pipe, State, alone
from shoal.utils import registry

most_devices = 64
"""With more it takes minutes."""

TURNS = (2, 3, 4)
"""Stages per device that the interleaved schedule is tried with."""
FINALISTS = 4
"""So many drafts, and so many of a single route, are improved."""
TRIED_ANEW = 8
"""So many drafts are tried with other micro-batches and in the opposite direction."""

FEW = 5
"""Of up to so many devices every order is tried."""


class Options(registry.Options):
    """Args:
    replicas: number of routes; None: as many as are fastest. Raise it if the exchange of parameters is cheap and the
        pipelines are too deep; all routes hold the whole model.
    tolerance: how far, as a share of all FLOPs, a fence may be from its proportional place, to where fewer bytes cross.
    """

    replicas: int | None = Field(None, ge=1)
    tolerance: float = Field(0.1, ge=0.0, le=1.0)


def op_fence(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    """The best draft that this search finds; `score` judges only the last few.

    1. and 2. The complete graph of devices, weighted by bandwidth, falls into islands (Louvain, mended).
    3. Islands in the order of the shortest path, devices inside likewise: each slow link is crossed once.
    4. Layers are split among islands in proportion to speed, with the fence where the fewest bytes cross nearby.
    5. Inside, the balance that keeps the busiest device or link least busy, under memory (dynamic programming).
    6. The estimate judges: sets of devices, numbers of routes and their grouping, directions, sizes of micro-batches;
       local search repairs what is overfull and improves the best few. Of few devices every order is tried.

    Source: FusionLLM (arXiv 2410.12707); several routes, leaving out devices and the search are ours.

    Raises:
        UserError: no draft fits into the devices' memory, or there are fewer devices or samples than routes wanted.
    """
    most = min(len(problem.cluster.devices), problem.batch)
    if options.replicas is not None and options.replicas > most:
        raise UserError(
            f"{len(problem.cluster.devices)} devices and {problem.batch} samples cannot make so many routes",
            key="plan.replicas",
            value=options.replicas,
            hint=f"write {most} or less",
        )
    return checked(problem, _Planner(problem, options).best(score), score)


class _Planner:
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

    def best(self, score: Callable[[Draft], Score]) -> Draft:
        """The finalist with the best score; one that fits into the memory, if any does."""
        found = [self.search.improve(state) for _, state in self.search.leading(self._ranked(), FINALISTS)]
        (lacking, _), best = min(found, key=by_cost)
        found += [
            self.search.improve(state) for _, state in self._all_orders(self.micros[-1] if lacking else best.micro)
        ]
        if lacking and self.options.replicas in (None, 1):
            found += [self.search.improve(state) for state in self._squeezed()]
        if self.problem.schedule == "interleaved":
            found += [self._in_turns(state, turns) for _, state in found for turns in TURNS]
        return self.search.judged(found, score)

    def _all_orders(self, micro: int) -> list[Costed]:
        """The best pipeline over all orders of all sets of devices, if there are few: where memory is short, only
        an odd order may fit. None if several routes are wanted, or if none fits."""
        names, batch = self.problem.cluster.peers, self.problem.batch
        if len(names) > FEW or self.options.replicas not in (None, 1):
            return []
        found = []
        for depth in range(1, min(len(names), self.search.layers) + 1):
            for order in permutations(alone(names), depth):
                if cuts := self.search.fences.cuts(order, batch, micro):
                    state = State((Pipe(batch, order, tuple(cuts)),), micro)
                    found.append((self.search.cost(state), state))
        return [min(found, key=by_cost)] if found else []

    def _in_turns(self, state: State, turns: int) -> Costed:
        """`state` with so many stages for every device of a pipeline, if it has the layers for them: the devices come
        one after another so many times (Megatron's virtual stages)."""
        pipes = []
        for pipe in state.pipes:
            teams = pipe.teams * turns
            if len(pipe.teams) > 1 and len(teams) <= self.search.layers:
                cuts = self.search.fences.loose_cuts(teams, state.micro)
                pipe = replace(pipe, teams=teams, cuts=tuple(cuts))
            pipes.append(pipe)
        state = replace(state, pipes=tuple(pipes))
        return self.search.cost(state), state

    def _squeezed(self) -> list[State]:
        """Pipelines that fit, if hardly any do; as small micro-batches as there may be."""
        batch, micro = self.problem.batch, self.micros[-1]
        found = squeezed(self.search.fences, batch, micro)
        return [State((Pipe(batch, alone(order), cuts),), micro) for order, cuts in found]

    def _ranked(self) -> list[Costed]:
        """Drafts without local search, the best first; one of each set of groups."""
        first = [
            self._costed(tuple(map(alone, groups)), self.micros[len(self.micros) // 2]) for groups in self._groups()
        ]
        first.sort(key=by_cost)
        again = list(first)
        for _, state in self.search.leading(first, TRIED_ANEW):
            groups = tuple(pipe.teams for pipe in state.pipes)
            for micro in self.micros:
                again.append(self._costed(groups, micro))
                again.append(self._costed(tuple(group[::-1] for group in groups), micro))
        again.sort(key=by_cost)
        distinct: dict[frozenset[Group], Costed] = {}
        for cost, state in again:
            distinct.setdefault(frozenset(pipe.teams for pipe in state.pipes), (cost, state))
        return list(distinct.values())

    def _groups(self) -> Iterator[tuple[tuple[str, ...], ...]]:
        """Every set of devices, number of routes and grouping that is tried."""
        cluster, seen = self.problem.cluster, set[tuple[tuple[str, ...], ...]]()
        if self.options.replicas in (None, 1):
            yield (tuple(devices_by_name(self.problem)),)  # what the baselines take
            room = {device.name: -device.memory_bytes for device in cluster.devices}
            yield (tuple(sorted(room, key=lambda name: (room[name], name))),)  # 1F1B keeps most at the beginning
        for devices in choices(self.path, cluster):
            islands = len({self.island[name] for name in devices})
            wanted = self.options.replicas
            for routes in counts(len(devices), islands, self.problem.batch) if wanted is None else [wanted]:
                for groups in groupings(devices, routes, *self._where) if routes <= len(devices) else ():
                    if groups not in seen:
                        seen.add(groups)
                        yield groups

    def _costed(self, groups: Sequence[Group], micro: int) -> Costed:
        """The better of the plain balance and the one with fences, with shares that let routes take equally long."""
        states = [self.search.begin(groups, micro)]
        if any(len({self.island[name] for (name,) in group}) > 1 for group in groups):
            states.append(self.search.begin(groups, micro, self.island))
        return self.search.level(min(states, key=self.search.cost))


strategy = op_fence
