"""Order devices island by island, so that a pipeline crosses each slow link once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise

from shoal.cluster.islands import find_islands
from shoal.planners.costs.links import LinkCosts

EXACT = 9
"""Up to this many nodes the shortest path is exact, O(2^n n^2); beyond it a nearest-neighbour heuristic is used."""

Distance = Callable[[int, int], float]


def island_path(devices: Sequence[str], wires: LinkCosts, nbytes: float) -> list[list[str]]:
    """The islands of `devices`, and the devices within each, in shortest-path order.

    The distance between two devices is the time to send `nbytes` in both directions.
    """
    if len(devices) == 1:
        return [list(devices)]
    rate = {(a, b): wires.way(a, b).rate for a in devices for b in devices if a != b}
    islands = find_islands(devices, rate)

    def far(a: str, b: str) -> float:
        return wires.way(a, b).seconds(nbytes) + wires.way(b, a).seconds(nbytes)

    def apart(a: int, b: int) -> float:
        return min(far(x, y) for x in islands[a] for y in islands[b])

    found: list[list[str]] = []
    for n in shortest_path(len(islands), apart):
        island = islands[n]
        inside = [island[k] for k in shortest_path(len(island), lambda a, b, of=island: far(of[a], of[b]))]
        if found and far(found[-1][-1], inside[-1]) < far(found[-1][-1], inside[0]):
            inside.reverse()
        found.append(inside)
    return found


STARTS = 100
"""The maximum number of start nodes for the heuristic."""


def shortest_path(count: int, distance: Distance) -> list[int]:
    """A short path through nodes 0 … count - 1; ties go to the first found."""
    between = [[0.0 if a == b else distance(a, b) for b in range(count)] for a in range(count)]
    if count <= EXACT:
        return _exact(count, between)
    grown = [_grow(start, count, between) for start in range(0, count, -(-count // STARTS))]
    return min(grown, key=lambda path: sum(between[a][b] for a, b in pairwise(path)))


def _exact(count: int, between: Sequence[Sequence[float]]) -> list[int]:
    """Held and Karp's dynamic programme over sets of visited nodes."""
    best: dict[tuple[int, int], tuple[float, list[int]]] = {(1 << a, a): (0.0, [a]) for a in range(count)}
    for _ in range(count - 1):
        longer: dict[tuple[int, int], tuple[float, list[int]]] = {}
        for (seen, last), (length, path) in best.items():
            for b in range(count):
                key, total = (seen | 1 << b, b), length + between[last][b]
                if not seen >> b & 1 and (key not in longer or total < longer[key][0]):
                    longer[key] = (total, [*path, b])
        best = longer
    return min(best.values(), key=lambda found: found[0])[1]


def _grow(start: int, count: int, between: Sequence[Sequence[float]]) -> list[int]:
    """The nearest-neighbour path from `start`."""
    path, left = [start], [n for n in range(count) if n != start]
    while left:
        nearest = min(left, key=lambda n: between[path[-1]][n])
        left.remove(nearest)
        path.append(nearest)
    return path
