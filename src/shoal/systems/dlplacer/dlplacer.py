"""DLPlacer: optimal layer placement for small models, by an integer program.

The layers are merged into at most 12 units. Branches of the model run in parallel where that is faster. Replicas of
one to four devices are compared by step time; at a fixed batch size, this is the authors' rule that M devices per
replica pay once their speed-up exceeds M times the efficiency lost by M times as many replicas.

It needs the extra ``exact`` and may take several minutes.

Source: Pal et al., "Optimizing Multi-GPU Parallelization Strategies for Deep Learning Training", arXiv 1907.13257.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import islice

from pydantic import Field

from shoal.planners._protocol import Draft, Problem, Score, Stage
from shoal.planners.costs.estimate import Estimator
from shoal.planners.search.driver import fastest, rank
from shoal.planners.search.grouping import groupings
from shoal.planners.search.local_search import JUDGED, Search
from shoal.planners.search.order import island_path
from shoal.planners.search.state import Group, Pipe, alone
from shoal.systems.dlplacer.placing import Placing
from shoal.systems.shared.layer_units import units
from shoal.utils import registry

MOST_DEVICES, MOST_UNITS = 4, 12
"""Limits per model replica. Longer models have neighbouring layers merged."""
TRIES = 20
"""The maximum number of placements examined, best first, until one fits and none can be faster."""


class Options(registry.Options):
    ways: int | None = Field(
        None,
        ge=1,
        le=MOST_DEVICES,
        description="Devices per model replica, at most 4; 1 is data parallelism. By default the fastest.",
    )


def dlplacer(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    return fastest(problem, _Planner(problem).finalists(options.ways), score)


class _Planner:
    def __init__(self, problem: Problem) -> None:
        self.problem, self.estimator = problem, Estimator(problem)
        self.search = Search(self.estimator)
        self.units = units(self.estimator.chain, MOST_UNITS)
        self._known: dict[Hashable, tuple[tuple[int, tuple[int, ...]], ...]] = {}

    def finalists(self, ways: int | None) -> list[Draft]:
        found = []
        for groups in self._groupings([ways] if ways else range(1, MOST_DEVICES + 1)):
            for micro in self.search.micros:
                state = self.search.level(self.search.begin(groups, micro))
                if len(groups) == 1:
                    state = self.search.improve(state)
                found.append(Draft(routes=tuple((p.share, self._placed(p, micro)) for p in state.pipes), micro=micro))
        found.sort(key=lambda draft: rank(self.estimator(draft)))
        return found[:JUDGED]

    def _groupings(self, ways: Iterable[int]) -> list[tuple[Group, ...]]:
        """Replicas of nearby devices, `ways` or one fewer each."""
        cluster = self.problem.cluster
        path = island_path(cluster.peers, self.estimator.wires, float(self.estimator.chain.cut_bytes(1)[0].max()))
        island = {name: n for n, names in enumerate(path) for name in names}
        found: dict[tuple[Group, ...], None] = {}
        for each in ways:
            copies = min(-(-len(island) // each), self.problem.batch)
            for groups in groupings(tuple(island), copies, island.__getitem__, lambda name: cluster.device(name).flops):
                found[tuple(alone(self._fastest(group)) for group in groups)] = None
        return list(found)

    def _fastest(self, group: Sequence[str]) -> list[str]:
        """The fastest devices of `group`, as many as a replica may have."""
        by_speed = sorted(group, key=lambda name: (-self.problem.cluster.device(name).flops, name))
        return [name for name in group if name in by_speed[:MOST_DEVICES]]

    def _placed(self, pipe: Pipe, micro: int) -> tuple[Stage, ...]:
        """The best stages for the devices of `pipe`, cached across equivalent pipelines."""
        devices = pipe.devices
        key = self.search.fences.looks(pipe.teams), pipe.share, micro
        if key not in self._known:
            stages = self._place(pipe, micro)
            self._known[key] = tuple((devices.index(stage.device), stage.layers) for stage in stages)
        return tuple(Stage(devices[at], layers) for at, layers in self._known[key])

    def _place(self, pipe: Pipe, micro: int) -> tuple[Stage, ...]:
        best, least = pipe.stages, self._lasts(pipe.share, pipe.stages, micro)
        placing = Placing(self.estimator, pipe.devices, self.units, pipe.share, micro)
        if least < math.inf:
            placing.below(least)
        for placed in islice(placing.best(), TRIES):
            if placed.least_s >= least:
                break
            if (lasts := self._lasts(pipe.share, placed.stages, micro)) < least:
                best, least = placed.stages, lasts
        return best

    def _lasts(self, share: int, stages: Sequence[Stage], micro: int) -> float:
        """The step time; infinite if the stages do not fit."""
        found = self.estimator(Draft(routes=((share, tuple(stages)),), micro=micro))
        return math.inf if found.overfull else found.step_s


cuts_inside_layers = True
kind = "planners"
strategy = dlplacer
