"""The policies that rank a graph's coflows."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache

from shoal.systems.coflow.graph import Graph, timeline
from shoal.systems.coflow.learned import learned


def _ascending(graph: Graph, keys: Sequence[float]) -> list[int]:
    return sorted(graph.coflows, key=keys.__getitem__)


def fifo(graph: Graph) -> list[int]:
    """In the order in which they become ready."""
    return _ascending(graph, timeline(graph).starts_s)


def smallest_bottleneck(graph: Graph) -> list[int]:
    """Smallest effective bottleneck first (Chowdhury, Zhong and Stoica, Varys, SIGCOMM 2014), by their full sizes."""
    return _ascending(graph, [node.bottleneck_s for node in graph.nodes])


def critical_path(graph: Graph) -> list[int]:
    """Those with the longest path to the end of the graph first."""
    return _ascending(graph, [-seconds for seconds in graph.remaining_s])


POLICIES: Mapping[str, Callable[[Graph], list[int]]] = {
    "fifo": fifo,
    "smallest-bottleneck": smallest_bottleneck,
    "critical-path": critical_path,
    "learned": learned,
}
"""The policies by their names in ``plan.transfer_order``."""


@lru_cache(maxsize=4)  # all workers of a simulation ask for the same
def order(graph: Graph, policy: str) -> tuple[int, ...]:
    """The indices of the coflows of `graph`, the most urgent first."""
    return tuple(POLICIES[policy](graph)) if graph.coflows else ()
