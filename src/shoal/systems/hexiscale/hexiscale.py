"""HexiScale: asymmetric pipelines, each with its own tensor-parallel groups, cuts and share of the batch.

It suits clusters that mix multi-GPU hosts with other machines. The search varies the number of pipelines and the
tensor-parallel size on each kind of host, one value at a time. Layers are balanced by speed and memory, faster
pipelines take more samples, and local search refines the result. The fastest island is also planned on its own.

A tensor-parallel group shards attention heads, feed-forward columns and vocabulary rows in proportion to speed. Its
first member also computes what cannot be divided, distributes the inputs and combines the outputs. This pays only on
fast links such as those within a host, since activations cross four times per block and direction. Each member keeps
two micro-batches in flight to overlap compute with communication. Codecs in ``[compress]`` do not apply within a group
unless another stage uses the link. Optimizers that need whole matrices (``muon``) are rejected.

Source: Yan et al., "FlashFlex: Accommodating Large Language Model Training over Heterogeneous Environment", arXiv
2409.01143. A deterministic search replaces its random moves.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Literal

from pydantic import Field

from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.costs.estimate import Estimator
from shoal.planners.search.driver import Cost, best_plan
from shoal.planners.search.grouping import check_replicas, counts, groupings
from shoal.planners.search.local_search import Search
from shoal.planners.search.state import State, Team
from shoal.systems.shared.gpu_groups import GpuGroup, Kind, boxes
from shoal.utils import registry

most_devices = math.inf

BEGINNINGS = 3
"""The number of outlines that hill climbing starts from."""
FEW = 16
"""Beyond this many devices, the local search budget shrinks."""
MANY, PART = 64, 32
"""Beyond `MANY` devices, a sample of about `PART` is planned first and its best outlines are scaled up; the number of
pipelines is then halved or doubled while that helps. Only one candidate is simulated, since more would take minutes."""


class Options(registry.Options):
    pipelines: int | None = Field(None, ge=1, description="The number of pipelines. By default the fastest.")


Sizes = tuple[tuple[Kind, int], ...]
"""Kind of device group → tensor-parallel size."""


@dataclass(frozen=True, slots=True)
class Outline:
    """The coarse choices from which a candidate is built.

    Args:
        sizes: the tensor-parallel size in each kind of device group; leftover devices form a smaller group.
        micro: samples per micro-batch.
        across: each pipeline spans all islands, so that gradients are synchronised inside them.
        order: stages follow the path ("there"), its reverse ("back"), or decreasing memory ("roomy"), which suits 1F1B.
    """

    pipelines: int
    sizes: Sizes
    micro: int
    across: bool = False
    order: Literal["there", "back", "roomy"] = "there"


def hexiscale(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    check_replicas(problem, "plan.pipelines", options.pipelines)
    search = Search(Estimator(problem), keep_all=options.pipelines is not None)
    outlines, devices = (
        _Outlines(search, boxes(search.estimator), problem.batch, options.pipelines),
        len(problem.cluster.devices),
    )
    candidates = list(dict.fromkeys(outlines.candidates()))
    return best_plan(
        search,
        candidates,
        score,
        budget=round(min(1.0, FEW / devices) * search.budget),
        further=lambda _: candidates,
        enough=1 if devices > MANY else None,
    )


class _Outlines:
    """Searches outlines for the device groups `boxes` and `batch` samples; `wanted` is `Options.pipelines`."""

    def __init__(self, search: Search, boxes: Sequence[GpuGroup], batch: int, wanted: int | None) -> None:
        self.search, self.boxes, self.batch, self.wanted = search, boxes, batch, wanted
        self.island = {name: box.island for box in self.boxes for name in box.devices}
        self.sizes = {box.kind: _sizes(box.kind[0] if search.problem.graph.regions else 1) for box in self.boxes}
        self.known: dict[Outline, State] = {}

    def candidates(self) -> list[State]:
        """The state of every outline that was tried, for all devices and for the fastest island."""
        return [each.known[outline] for each in (self, *self._of_an_island()) for outline in each.explore()]

    def _of_an_island(self) -> Iterator[_Outlines]:
        """A search of the fastest island alone, since other islands may cost more than they contribute."""
        islands = [list(own) for _, own in groupby(self.boxes, lambda box: box.island)]
        fastest = max(islands, key=lambda own: sum(self.search.flops(box.devices) for box in own))
        if len(islands) > 1 and sum(len(box.devices) for box in fastest) >= (self.wanted or 1):
            yield _Outlines(self.search, fastest, self.batch, self.wanted)

    def explore(self) -> list[Outline]:
        """The outlines that were tried, the best first."""
        if len(self.island) > MANY and len(self.boxes) > 1:
            best = min(self._of_a_part(), key=self._cost)
            for times in (0.5, 2.0) if self.wanted is None else ():
                while self._cost(other := self._with(best, best.pipelines * times)) < self._cost(best):
                    best = other
        else:
            for outline in sorted(self._beginnings(), key=self._cost)[:BEGINNINGS]:
                self._follow(outline)
        return sorted(self.known, key=self._cost)

    def _of_a_part(self) -> Iterator[Outline]:
        """The best outlines for every nth device group, with n times as many pipelines."""
        n = -(-len(self.island) // PART)
        part, batch, wanted = self.boxes[n // 2 :: n] or self.boxes[:1], max(1, self.batch // n), self.wanted
        small = _Outlines(self.search, part, batch, wanted and max(1, min(wanted // n, batch, len(part))))
        for outline in small.explore()[:BEGINNINGS]:
            sizes = dict(outline.sizes)
            sizes = tuple((kind, sizes.get(kind, known[-1])) for kind, known in self.sizes.items())
            yield self._with(replace(outline, sizes=sizes), wanted or n * outline.pipelines)

    def _with(self, outline: Outline, pipelines: float) -> Outline:
        """`outline` with about this many pipelines, limited by the devices and samples."""
        most = min(len(self._teams(outline.sizes)), self.batch)
        return replace(outline, pipelines=max(1, min(round(pipelines), most)))

    def _beginnings(self) -> Iterator[Outline]:
        """Outlines with one tensor-parallel size wherever possible, for a range of pipeline counts."""
        micros, wanted = self.search.micros, self.wanted
        for size in sorted({size for sizes in self.sizes.values() for size in sizes}):
            sizes = tuple((kind, max(each for each in known if each <= size)) for kind, known in self.sizes.items())
            teams = len(self._teams(sizes))
            tried = counts(teams, len({*self.island.values()}), self.batch) if wanted is None else [wanted]
            yield from (Outline(n, sizes, micros[len(micros) // 2]) for n in tried if n <= teams)

    def _follow(self, outline: Outline) -> None:
        """Hill-climb from `outline` to a local minimum."""
        while self._cost(best := min(self._near(outline), key=self._cost)) < self._cost(outline):
            outline = best

    def _near(self, outline: Outline) -> Iterator[Outline]:
        """The outlines that differ in one value."""
        for at, (kind, size) in enumerate(outline.sizes):
            for other in self.sizes[kind]:
                if other != size:
                    yield replace(outline, sizes=(*outline.sizes[:at], (kind, other), *outline.sizes[at + 1 :]))
        n, most = outline.pipelines, min(len(self._teams(outline.sizes)), self.batch)
        for pipelines in sorted({n - 1, n + 1, n // 2, 2 * n} - {n}) if self.wanted is None else ():
            if 1 <= pipelines <= most:
                yield replace(outline, pipelines=pipelines)
        yield replace(outline, across=not outline.across)
        yield from (replace(outline, order=order) for order in ("there", "back", "roomy") if order != outline.order)
        yield from (replace(outline, micro=micro) for micro in self.search.micros if micro != outline.micro)

    def _cost(self, outline: Outline) -> Cost:
        if outline not in self.known:
            self.known[outline] = self._made(outline)
        return self.search.cost(self.known[outline])

    def _made(self, outline: Outline) -> State:
        teams = self._teams(outline.sizes)
        pipelines = min(outline.pipelines, len(teams))
        made = list(groupings(teams, pipelines, lambda team: self.island[team[0]], self.search.flops))
        groups = made[-1] if outline.across else made[0]
        if outline.order == "back":
            groups = tuple(group[::-1] for group in groups)
        if outline.order == "roomy":
            groups = tuple(tuple(sorted(group, key=self._room, reverse=True)) for group in groups)
        return self.search.level(self.search.begin(groups, outline.micro, batch=self.batch))

    def _room(self, team: Team) -> float:
        return sum(self.search.problem.cluster.device(name).memory_bytes for name in team)

    def _teams(self, sizes: Sizes) -> list[Team]:
        size_of = dict(sizes)
        return [team for box in self.boxes for team in box.teams(size_of[box.kind])]


def _sizes(most: int) -> list[int]:
    """1, 2, 4, 8, … and `most`."""
    return sorted({most, *(1 << power for power in range(most.bit_length()))})


cuts_inside_layers = slices_weights = True
kind = "planners"
strategy = hexiscale
