"""Zorse: one pipeline through data-parallel groups of nearby devices, each holding several small stages.

The cluster is split into 1, 2, 3, … groups by minimum bandwidth cuts. The groups take layers round-robin, in proportion
to their speed or memory. Gradients are synchronised only within a group; only activations cross between groups.

A group may have any size. Its devices are stage replicas, which take samples in proportion to their speed. From stage
to stage a sample stays on its device if it can, else on its host or island. Stage replicas hold the same weights, so
the synchronisation algorithm must sum gradients, as ``all-reduce`` and ``zero`` do. If a device has several stages, the
schedule is ``ministages``, or the job's own if that does not fit into memory.

Source: Zorse (arXiv 2507.10392).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import combinations

from pydantic import Field

from shoal.errors import UserError
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.costs.estimate import Estimator
from shoal.planners.search.driver import best_plan
from shoal.planners.search.local_search import Search
from shoal.systems.shared.gpu_groups import machines
from shoal.systems.shared.pooled_stages import Pool, Pooled, Pooling
from shoal.utils import registry

most_devices = 32

TURNS = (1, 2, 3, 4)
MOST_BOXES = 24
"""Neighbouring device groups are merged down to this number, because a minimum cut takes cubic time."""


class Options(registry.Options):
    groups: int | None = Field(None, ge=1, description="The number of device groups. By default the fastest.")
    ministages: int | None = Field(
        None,
        ge=1,
        description="Stages per group. By default the fastest. More stages shrink the pipeline bubble and increase the"
        " traffic between groups.",
    )


def zorse(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    fixed = options.groups is not None or options.ministages is not None
    pooling, layers = Pooling(Search(Estimator(problem)), keep_all=fixed), len(problem.graph.layers)
    candidates = [
        Pooled.of(cut(groups * turns))
        for groups in _groupings(pooling.search.estimator, options.groups)
        for turns in (TURNS if options.ministages is None else [options.ministages])
        if len(groups) * turns <= layers
        for cut in (pooling.balanced, pooling.roomy)
    ]
    if not candidates:
        raise UserError(
            f"{len(problem.cluster.devices)} devices and {layers} layers are too few for these options",
            key="plan",
            value=options.model_dump(exclude_none=True),
            hint="write fewer: every group needs a device, and every ministage a layer",
        )
    return best_plan(pooling, candidates, score)


def _groupings(estimator: Estimator, wanted: int | None) -> Iterator[list[Pool]]:
    """Ever finer groupings, in path order: by minimum cuts down to single hosts, then by halving the largest."""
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
    """Partition nodes 0 … count - 1 into k = 1, 2, … count sorted parts, each time by the lightest cut of any part.

    The cut weight is within a factor of 2 - 2/k of the optimum (Saran and Vazirani's SPLIT).
    """
    import networkx  # slow import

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


kind = "planners"
strategy = zorse
