"""Enumerate the coarse choices of a search: micro-batch sizes, device subsets and their groupings into replicas."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from heapq import heapreplace
from itertools import accumulate, pairwise

from shoal.cluster import Cluster
from shoal.errors import UserError
from shoal.planners._protocol import Problem

SLOWER_THAN = (0.0, 0.1, 0.3, 0.6)
"""Thresholds to try: devices slower than this fraction of the fastest are left out."""

Group = tuple[str, ...]


def check_replicas(problem: Problem, key: str, wanted: int | None) -> None:
    """Raise `UserError` if the option `key` asks for more replicas than there are devices or samples."""
    devices = len(problem.cluster.devices)
    if wanted is not None and wanted > (most := min(devices, problem.batch)):
        reason = f"{devices} devices and {problem.batch} samples are too few for this many pipelines"
        raise UserError(reason, key=key, value=wanted, hint=f"write {most} or less")


def micro_sizes(problem: Problem) -> list[int]:
    """The allowed micro-batch sizes, largest first."""
    found = [min(problem.micro, problem.batch)]
    while problem.micro_free and found[-1] > 1:
        found.append(found[-1] // 2)
    return found


def choices(path: Sequence[Sequence[str]], cluster: Cluster) -> list[Group]:
    """Distinct device sets to try, in path order: all devices, all but the slow ones, runs of adjacent islands, and
    the fastest 1, 2, 4, … devices of each island."""
    everybody = [name for island in path for name in island]
    fastest = max(cluster.device(name).flops for name in everybody)
    found: dict[Group, None] = {}
    for share in SLOWER_THAN:
        found[tuple(name for name in everybody if cluster.device(name).flops >= share * fastest)] = None
    for first in range(len(path)) if len(path) <= 6 else ():
        for last in range(first + 1, len(path) + 1):
            found[tuple(name for island in path[first:last] for name in island)] = None
    for island in path:
        found[tuple(island)] = None
        by_speed = sorted(island, key=lambda name: -cluster.device(name).flops)
        for power in range((len(island) - 1).bit_length()):
            found[tuple(name for name in island if name in by_speed[: 1 << power])] = None
    return list(found)


def counts(devices: int, islands: int, batch: int) -> list[int]:
    """Replica counts to try: 1, 2, 3, 4, 6, 8, 12, …, one per island and one per device."""
    most = min(devices, batch)
    tried = {1, 2, 3, islands, devices, most}
    tried |= {base << power for base in (2, 3) for power in range(12)}
    return sorted(count for count in tried if 1 <= count <= most)


def groupings[T: (str, tuple[str, ...])](
    members: Sequence[T], routes: int, island: Callable[[T], int], speed: Callable[[T], float]
) -> Iterator[tuple[tuple[T, ...], ...]]:
    """Split `members` into `routes` groups of nearly equal speed, each in path order.

    The first grouping follows the path, so that few pipelines cross a slow link. The second spans the islands, so that
    gradients are synchronised inside them.

    Args:
        members: devices or tensor-parallel groups, in path order.
    """
    along = _along(members, routes, speed)
    yield along
    if 1 < routes < len(members):
        across = _across(members, routes, island, speed)
        if across != along:
            yield across


def _along[T: (str, tuple[str, ...])](
    members: Sequence[T], routes: int, speed: Callable[[T], float]
) -> tuple[tuple[T, ...], ...]:
    """Contiguous groups, cut where the cumulative speed is nearest to an equal share."""
    sums = list(accumulate(map(speed, members), initial=0.0))
    bounds = [0]
    for n in range(1, routes):
        first, last = bounds[-1] + 1, len(members) - (routes - n)
        aim = sums[-1] * n / routes
        after = min(max(bisect_left(sums, aim), first), last)
        bounds.append(min((max(after - 1, first), after), key=lambda k, aim=aim: abs(sums[k] - aim)))
    bounds.append(len(members))
    return tuple(tuple(members[a:b]) for a, b in pairwise(bounds))


def _across[T: (str, tuple[str, ...])](
    members: Sequence[T], routes: int, island: Callable[[T], int], speed: Callable[[T], float]
) -> tuple[tuple[T, ...], ...]:
    """Deal out each island's members, fastest first, to the group that is slowest so far."""
    slowest, group_of = [(0.0, n) for n in range(routes)], dict[T, int]()
    inside: dict[int, list[T]] = {}
    for member in members:
        inside.setdefault(island(member), []).append(member)
    for own in inside.values():
        for member in sorted(own, key=lambda member: (-speed(member), member)):
            so_far, n = slowest[0]
            heapreplace(slowest, (so_far + speed(member), n))
            group_of[member] = n
    groups: list[list[T]] = [[] for _ in range(routes)]
    for member in members:
        groups[group_of[member]].append(member)
    return tuple(map(tuple, groups))
