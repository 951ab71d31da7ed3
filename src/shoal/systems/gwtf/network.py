"""Edge costs, and the assembly of complete flows from each node's local records."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from shoal.core.world import Peer
from shoal.systems.gwtf.messages import End, Place

Flow = tuple[Peer, ...]
"""The path of a micro-batch: the peer for each stage. It ends where it began, at its data node."""
Pair = tuple[float, float]
Records = Mapping[Place, Sequence[tuple[int, End | None, End | None]]]
"""Each node's flows, as (number, upstream end, downstream end)."""


def way_cost(compute: Pair, latency: Pair, size: float, rate: Pair) -> float:
    """The cost of an edge in seconds, averaged over both directions: ``(c_i + c_j) / 2 + (λ_ij + λ_ji) / 2 + 2 size /
    (β_ij + β_ji)``, from a micro-batch's compute time at both nodes, and each direction's latency and bandwidth."""
    return sum(compute) / 2 + sum(latency) / 2 + 2 * size / sum(rate)


def in_turn(flows: Sequence[Flow]) -> list[Flow]:
    """Order `flows` so that those that share a node are as far apart as possible."""
    remaining = list(flows)
    used = Counter[Place]()
    ordered: list[Flow] = []
    while remaining:
        places = [[(peer, stage) for stage, peer in enumerate(flow)] for flow in remaining]
        first = min(
            range(len(remaining)), key=lambda n: (sorted((used[place] for place in places[n]), reverse=True), n)
        )
        used.update(places[first])
        ordered.append(remaining.pop(first))
    return ordered


def put_together(records: Records, last: int) -> list[Flow]:
    """The complete flows, sorted: both ends of every link agree, and the flow ends at the peer where it began."""
    known = {(place, number): (up, down) for place, hops in records.items() for number, up, down in hops}
    flows = []
    for start, (_, down) in known.items():
        path = [start[0]]
        current = start
        while start[0][1] == 0 and down is not None and down in known and known[down][0] == current:
            path.append(down[0])
            current = down
            down = known[down][1]
        if len(path) == last + 1 and path[-1][0] == path[0][0]:
            flows.append(tuple(peer for peer, _ in path))
    return sorted(flows)
