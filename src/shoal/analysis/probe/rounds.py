"""Decides which pairs of hosts are measured concurrently.

Pairs are arranged in rounds of matchings (the circle method), so no host is in two pairs at once. Two pairs of a round
still run one after the other if they may share a resource, which would halve both rates:

* processors: hosts on one physical machine (containers, network namespaces) share its CPUs;
* an uplink: any group of hosts closer to each other than to the rest, at any scale, may share one. Two pairs that both
  leave the same group are serialised. Pairs within groups or between unrelated groups run concurrently, since a switch
  serves all its ports at once.

Groups are inferred from latencies, which are measured first, with messages too small to interfere.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import networkx as nx

from shoal.analysis.probe.figures import Pair

NEAR = 1e-3
"""Hosts within this one-way latency, in seconds, always form one group: about the scale of a building."""


def circle(hosts: Sequence[str]) -> list[list[Pair]]:
    """Rounds of pairs in which every two hosts meet exactly once, and no host appears twice in a round.

    Source: the circle method of round-robin tournaments (one-factorisation of the complete graph).
    """
    ring: list[str | None] = [*hosts, *([None] if len(hosts) % 2 else [])]
    rounds = []
    for _ in range(len(ring) - 1):
        half = len(ring) // 2
        pairs = zip(ring[:half], reversed(ring[half:]), strict=True)
        rounds.append([(a, b) for a, b in pairs if a is not None and b is not None])
        ring = [ring[0], ring[-1], *ring[1:-1]]
    return rounds


def groups(latency: Mapping[Pair, float]) -> set[frozenset[str]]:
    """Groups of hosts connected by links within 1 ms, 2 ms, 4 ms, ..., except single hosts and the set of all.

    Args:
        latency: seconds, of each pair of hosts in one of its two orders.
    """
    graph: nx.Graph[str] = nx.Graph()
    graph.add_nodes_from(host for pair in latency for host in pair)
    found: set[frozenset[str]] = set()
    near = NEAR
    while True:
        graph.add_edges_from(pair for pair, seconds in latency.items() if seconds <= near)
        parts = [frozenset(part) for part in nx.connected_components(graph)]
        if len(parts) <= 1:
            return found
        found.update(part for part in parts if len(part) > 1)
        near *= 2.0


def apart(pair: Pair, other: Pair, physical: Mapping[str, str], uplinks: set[frozenset[str]]) -> bool:
    """Whether two pairs of hosts must be measured one after the other.

    Args:
        physical: host → the machine whose processors it uses.
        uplinks: groups of hosts that may share an uplink.
    """
    mine, theirs = {physical[host] for host in pair}, {physical[host] for host in other}
    if mine & theirs:
        return True
    return any(_leaves(pair, group) and _leaves(other, group) for group in uplinks)


def batches(pairs: Sequence[Pair], keep_apart: Callable[[Pair, Pair], bool]) -> list[list[Pair]]:
    """Group `pairs` into concurrent batches; each pair joins the first batch without a conflict."""
    made: list[list[Pair]] = []
    for pair in pairs:
        batch = next((batch for batch in made if not any(keep_apart(pair, other) for other in batch)), None)
        if batch is None:
            made.append([pair])
        else:
            batch.append(pair)
    return made


def _leaves(pair: Pair, group: frozenset[str]) -> bool:
    return (pair[0] in group) != (pair[1] in group)
