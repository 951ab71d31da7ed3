"""Helpers for the simple planners, which make one pipeline through the devices in name order."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from shoal.planners._check import check, check_memory
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.costs.split import over
from shoal.planners.memory.memory_limits import Memory
from shoal.planners.search.state import Pipe, State


def devices_by_name(problem: Problem) -> list[str]:
    """Device names, sorted. The slowest are dropped if there are more devices than layers."""
    devices, count = problem.cluster.devices, len(problem.graph.layers)
    fastest = sorted(devices, key=lambda device: (-device.flops, device.name))[:count]
    return sorted(device.name for device in fastest)


def one_route(problem: Problem, devices: Sequence[str | tuple[str, ...]], cuts: Sequence[int]) -> Draft:
    """A single pipeline in which device (or tensor-parallel group) n computes layers ``cuts[n]:cuts[n + 1]``."""
    teams = tuple((own,) if isinstance(own, str) else own for own in devices)
    return State((Pipe(problem.batch, teams, tuple(cuts)),), min(problem.micro, problem.batch)).draft


def checked(problem: Problem, draft: Draft, score: Callable[[Draft], Score]) -> Draft:
    """Return `draft` after validating its structure and memory.

    Raises:
        UserError: it cannot be run.
    """
    graph = over(problem, draft.splits).graph
    check(graph, problem.cluster, draft, batch=problem.batch, memory={})
    found = score(draft)
    check_memory(Memory(problem.cluster, problem.overhead), found.memory, found.stays)
    return draft
