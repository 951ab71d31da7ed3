"""Finds islands, groups of hosts on a fast network, from measured bandwidths.

Louvain communities are the candidates, as in OP-Fence. Modularity alone is not enough, so they are refined:

* Louvain lumps isolated slow hosts together. A community that is not clearly faster inside than outside is searched for
  subcommunities, and is dissolved if it has none.
* It attaches a lone host to an unrelated island. A host that is clearly slower to the rest of its community than the
  rest is internally is removed.
* It may split a uniform network along noise. Communities that are as fast to each other as internally are merged.
* If no group is clearly faster than the rest, there is one island.

Linear and logarithmic edge weights fail in different cases, so both are tried. The table counts correct partitions of
synthetic matrices with ±20 % noise over 40 seeds, for Louvain alone and for this module:

===========================================  ======  ===========  =======
hosts                                        linear  logarithmic  refined
===========================================  ======  ===========  =======
three islands of 4, 1250 or 10 or 2 times    40      40           40
three islands of 2, 2 times as fast inside   0       39           40
eight hosts, all alike                       40      0            40
eight hosts and three lone ones, 10 times    0       0            40
two hosts and a lone one, 10 times           0       0            40
two hosts and five lone ones, 2 times        0       0            38
===========================================  ======  ===========  =======

The last case needs a third candidate: the connected components above the widest gap in the sorted bandwidths. All three
are refined, and the partition with the most hosts on clearly fast islands wins; ties go to the first.

Source: V. Blondel et al., "Fast unfolding of communities in large networks", J. Stat. Mech. 2008.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations, pairwise
from statistics import median

Pair = tuple[str, str]

CLEARLY = 1.5
"""The ratio that counts as clearly faster: well above the effect of 20 % noise on a median, and well below 2."""
SEED = 0

Part = frozenset[str]
Speed = Mapping[Pair, float]


def find_islands(hosts: Sequence[str], bandwidth: Mapping[Pair, float]) -> list[list[str]]:
    """Partition `hosts` into islands, preserving their order.

    Args:
        bandwidth: bytes/s of every ordered pair of different hosts; the slower direction counts.
    """
    speed = {}
    for a, b in combinations(hosts, 2):
        speed[a, b] = speed[b, a] = min(bandwidth[a, b], bandwidth[b, a])
    found = [_search(frozenset(hosts), speed, candidate) for candidate in (_linear, _logarithmic, _above_the_gap)]
    best = max(found, key=lambda parts: sum(len(part) for part in parts if _is_clear(part, parts, speed)))
    if not any(_is_clear(part, best, speed) for part in best):
        best = [frozenset(hosts)]
    place = {host: n for n, host in enumerate(hosts)}
    return sorted((sorted(part, key=place.__getitem__) for part in best), key=lambda part: place[part[0]])


def _search(hosts: Part, speed: Speed, candidate: Callable[[Part, Speed], list[Part]]) -> list[Part]:
    """The refined communities of `hosts`."""
    parts = [piece for part in _join(candidate(hosts, speed), speed) for piece in _without_outliers(part, speed)]
    refined: list[Part] = []
    for part in parts:
        if len(part) == 1 or len(parts) == 1 or _is_clear(part, parts, speed):
            refined.append(part)
        else:
            inner = _search(part, speed, candidate)
            refined += inner if len(inner) > 1 else [frozenset([host]) for host in part]
    return _scattered(_join(refined, speed), speed)


def _linear(hosts: Part, speed: Speed) -> list[Part]:
    return _louvain(hosts, {pair: speed[pair] for pair in combinations(sorted(hosts), 2)})


def _logarithmic(hosts: Part, speed: Speed) -> list[Part]:
    pairs = list(combinations(sorted(hosts), 2))
    slowest = min((speed[pair] for pair in pairs), default=1.0)
    return _louvain(hosts, {pair: math.log(speed[pair] / slowest) + 1e-9 for pair in pairs})


def _louvain(hosts: Part, weight: Mapping[Pair, float]) -> list[Part]:
    import networkx as nx  # slow to load, and seldom needed

    graph: nx.Graph[str] = nx.Graph()
    graph.add_nodes_from(sorted(hosts))
    graph.add_weighted_edges_from((a, b, value) for (a, b), value in weight.items())
    return [frozenset(part) for part in nx.community.louvain_communities(graph, weight="weight", seed=SEED)]


def _above_the_gap(hosts: Part, speed: Speed) -> list[Part]:
    """Connected components of the links above the widest gap, as a ratio, in the sorted bandwidths."""
    import networkx as nx  # slow to load, and seldom needed

    pairs = list(combinations(sorted(hosts), 2))
    known = sorted(speed[pair] for pair in pairs)
    gaps = [(high / low, high) for low, high in pairwise(known)]
    graph: nx.Graph[str] = nx.Graph()
    graph.add_nodes_from(sorted(hosts))
    if gaps:
        _, least = max(gaps)
        graph.add_edges_from(pair for pair in pairs if speed[pair] >= least)
    return [frozenset(part) for part in nx.connected_components(graph)]


def _without_outliers(part: Part, speed: Speed) -> list[Part]:
    """Split off from `part`, slowest first, each host that is clearly slower to the rest than the rest internally."""
    alone: list[Part] = []
    while len(part) > 2:
        to_rest = {host: _between(frozenset([host]), part - {host}, speed) for host in part}
        slowest = min(part, key=lambda host: (to_rest[host], host))
        if CLEARLY * to_rest[slowest] >= _inside(part - {slowest}, speed):
            break
        alone.append(frozenset([slowest]))
        part = part - {slowest}
    return [part, *alone]


def _join(parts: Sequence[Part], speed: Speed) -> list[Part]:
    """Merge parts whose bandwidth to each other is nearly as high as inside both."""
    parts = sorted(parts, key=min)
    while True:
        for a, b in combinations(parts, 2):
            if len(a) + len(b) > 2 and CLEARLY * _between(a, b, speed) >= max(_inside(a, speed), _inside(b, speed)):
                parts = sorted([part for part in parts if part not in (a, b)] + [a | b], key=min)
                break
        else:
            return parts


def _scattered(parts: Sequence[Part], speed: Speed) -> list[Part]:
    """Dissolve parts that are not clearly faster inside than outside, unless there is only one."""
    if len(parts) == 1:
        return list(parts)
    kept = [part for part in parts if _is_clear(part, parts, speed)]
    return kept + [frozenset([host]) for part in parts if part not in kept for host in part]


def _is_clear(part: Part, parts: Sequence[Part], speed: Speed) -> bool:
    """Whether links inside `part` are clearly faster than those to any other part."""
    outside = [_between(part, other, speed) for other in parts if other != part]
    return len(part) > 1 and bool(outside) and _inside(part, speed) > CLEARLY * max(outside)


def _inside(part: Part, speed: Speed) -> float:
    """Median bandwidth inside `part`; 0 for a single host, so that only the other part's bandwidth decides a merge."""
    return median([speed[pair] for pair in combinations(sorted(part), 2)]) if len(part) > 1 else 0.0


def _between(a: Part, b: Part, speed: Speed) -> float:
    return median([speed[x, y] for x in a for y in b])
