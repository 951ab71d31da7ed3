"""What the simple planners share: one route through the devices in the order of their names."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise

from shoal.planners._check import check, check_memory
from shoal.planners._memory import Memory
from shoal.planners._protocol import Draft, Problem, Score, Stage
from shoal.planners._split import over


def devices_by_name(problem: Problem) -> list[str]:
    """All devices by name; where there are more than layers, without the slowest."""
    devices, count = problem.cluster.devices, len(problem.graph.layers)
    fastest = sorted(devices, key=lambda device: (-device.flops, device.name))[:count]
    return sorted(device.name for device in fastest)


def one_route(problem: Problem, devices: Sequence[str | tuple[str, ...]], cuts: Sequence[int]) -> Draft:
    """One route that all samples take: device n, or all of that place, computes the layers from ``cuts[n]`` up to
    ``cuts[n + 1]``."""
    teams = [(own,) if isinstance(own, str) else own for own in devices]
    bounds = zip(teams, pairwise(cuts), strict=True)
    stages = tuple(Stage(first, tuple(range(i, j)), tuple(others)) for (first, *others), (i, j) in bounds)
    return Draft(routes=((problem.batch, stages),), micro=min(problem.micro, problem.batch))


def checked(problem: Problem, draft: Draft, score: Callable[[Draft], Score]) -> Draft:
    """`draft`, if it can be run.

    Raises:
        UserError: it cannot.
    """
    graph = over(problem, draft.splits).graph
    check(graph, problem.cluster, draft, batch=problem.batch, memory={})
    found = score(draft)
    check_memory(Memory(problem.cluster, problem.overhead), found.memory, found.stays)
    return draft
