"""Zorse: one pipeline through groups of near devices, each data parallel by speed, in several small stages each."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import combinations

from pydantic import Field

from shoal.errors import UserError
from shoal.planners._baseline import checked
from shoal.planners._estimate import Estimator
from shoal.planners._gpu_groups import machines
from shoal.planners._pooled import Pool, Pooled, Pooling
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners._search import Search
from shoal.utils import registry

most_devices = 32

TURNS = (1, 2, 3, 4)
MOST_BOXES = 24
"""Of more, neighbours stay together: a minimum cut takes cubic time."""


class Options(registry.Options):
    """Args:
    groups: how many there are; None: as many as are fastest.
    ministages: of each group; None: likewise. More of them leave less idle, and more crosses between groups.
    """

    groups: int | None = Field(None, ge=1)
    ministages: int | None = Field(None, ge=1)


def zorse(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    """The best draft in which gradients are exchanged inside groups alone, and only activations cross between them.

    1. The cluster falls into 1, 2, 3, … groups, each time where the least bandwidth is cut.
    2. The groups hold the layers in turns, as many as they are fast or have memory for; inside one, each device takes
       as many samples as it is fast.

    Source: Zorse (arXiv 2507.10392).

    Raises:
        UserError: no draft fits into the devices' memory, or there are too few devices or layers for the options.
    """
    pooling, layers = Pooling(Search(Estimator(problem))), len(problem.graph.layers)
    beginnings = [
        Pooled.of(cut(groups * turns))
        for groups in _groupings(pooling.search.estimator, options.groups)
        for turns in (TURNS if options.ministages is None else [options.ministages])
        if len(groups) * turns <= layers
        for cut in (pooling.balanced, pooling.roomy)
    ]
    if not beginnings:
        raise UserError(
            f"{len(problem.cluster.devices)} devices and {layers} layers cannot be divided so",
            key="plan",
            value=options.model_dump(exclude_none=True),
            hint="write fewer: every group needs a device, and every ministage a layer",
        )
    fixed = options.groups is not None or options.ministages is not None
    return checked(problem, pooling.best(beginnings, score, keep_all=fixed), score)


def _groupings(estimator: Estimator, wanted: int | None) -> Iterator[list[Pool]]:
    """Groups along the path on which neighbours are near. When each is a box, the largest ones are halved."""
    nodes = machines(estimator, MOST_BOXES)

    def width(a: int, b: int) -> float:
        ends = nodes[a][0], nodes[b][0]
        return min(estimator.wires.way(*ends).rate, estimator.wires.way(*ends[::-1]).rate, 1e18)

    for parts in split(len(nodes), width):
        if wanted in (None, len(parts)):
            yield [tuple(name for n in part for name in nodes[n]) for part in parts]
    groups = nodes
    while (largest := max(map(len, groups))) > 1 and len(groups) < estimator.chain.count:
        at = [*map(len, groups)].index(largest)
        groups = [*groups[:at], groups[at][: largest // 2], groups[at][largest // 2 :], *groups[at + 1 :]]
        if wanted == len(groups) or (wanted is None and max(map(len, groups)) < largest):
            yield groups


def split(count: int, weight: Callable[[int, int], float]) -> Iterator[Sequence[tuple[int, ...]]]:
    """0 … count - 1 in k = 1, 2, … count sorted parts, each time by the lightest cut of any part. What is cut weighs at
    most 2 - 2/k times the least that k parts allow (Saran and Vazirani's SPLIT)."""
    import networkx  # it takes a fifth of a second

    @cache
    def lightest(part: tuple[int, ...]) -> tuple[float, list[tuple[int, ...]]]:
        graph = networkx.Graph()
        graph.add_weighted_edges_from((a, b, weight(a, b)) for a, b in combinations(part, 2))
        cut, sides = networkx.stoer_wagner(graph)
        return cut, sorted(tuple(sorted(side)) for side in sides)

    parts = [tuple(range(count))]
    yield parts
    while len(parts) < count:
        chosen = min((part for part in parts if len(part) > 1), key=lightest)
        parts = sorted([*(part for part in parts if part != chosen), *lightest(chosen)[1]])
        yield parts


strategy = zorse
