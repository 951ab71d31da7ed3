"""A DAG of coflows and computations, and a fluid model of its execution under strict priorities.

A *coflow* is a set of transfers that is useful only when all of them have arrived, such as one phase of an all-reduce.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

_ROUNDING = 1e-9


@dataclass(frozen=True, slots=True)
class Node:
    """A coflow, or a computation if it has no `loads`.

    Args:
        after: the indices of the nodes that it waits for, all lower than its own.
        loads: for each port (an uplink or a downlink) that it crosses, the seconds for which it would occupy all of it.
        delay_s: the time from its last byte until its successors may start: a latency, or the computation.
    """

    after: tuple[int, ...] = ()
    loads: tuple[tuple[Hashable, float], ...] = ()
    delay_s: float = 0.0

    @property
    def bottleneck_s(self) -> float:
        """How long its transfers take without competition."""
        return max((seconds for _, seconds in self.loads), default=0.0)


@dataclass(frozen=True)
class Graph:
    """Nodes in topological order."""

    nodes: tuple[Node, ...]

    @cached_property
    def coflows(self) -> list[int]:
        return [k for k, node in enumerate(self.nodes) if node.loads]

    @cached_property
    def successors(self) -> list[list[int]]:
        found: list[list[int]] = [[] for _ in self.nodes]
        for k, node in enumerate(self.nodes):
            for before in node.after:
                found[before].append(k)
        return found

    @cached_property
    def earliest_s(self) -> list[float]:
        """When each node would start without competition."""
        starts, ends = list[float](), list[float]()
        for node in self.nodes:
            starts.append(max((ends[k] for k in node.after), default=0.0))
            ends.append(starts[-1] + node.bottleneck_s + node.delay_s)
        return starts

    @cached_property
    def remaining_s(self) -> list[float]:
        """The longest path from the start of each node to the end of the graph, without competition."""
        found = [0.0] * len(self.nodes)
        for k, node in reversed(list(enumerate(self.nodes))):
            found[k] = node.bottleneck_s + node.delay_s + max((found[s] for s in self.successors[k]), default=0.0)
        return found

    @cached_property
    def port_s(self) -> dict[Hashable, float]:
        """The total load of each port."""
        found: dict[Hashable, float] = {}
        for port, seconds in (load for node in self.nodes for load in node.loads):
            found[port] = found.get(port, 0.0) + seconds
        return found

    @cached_property
    def lower_bound_s(self) -> float:
        """No order finishes before the longest path or the busiest port does."""
        return max([*self.remaining_s, *self.port_s.values()], default=0.0)


@dataclass(frozen=True, slots=True)
class Timeline:
    """When each node started, and when it ended, including its delay."""

    starts_s: Sequence[float]
    ends_s: Sequence[float]


def speeds(nodes: Iterable[Node]) -> list[float]:
    """The fraction of each coflow that is sent per second, if each takes what those before it leave of its ports.

    All transfers of a coflow are slowed to end with its slowest, as in Varys (Chowdhury et al., SIGCOMM 2014).
    """
    free: dict[Hashable, float] = {}
    found = []
    for node in nodes:
        speed = min(free.get(port, 1.0) / seconds for port, seconds in node.loads)
        for port, seconds in node.loads if speed else ():
            left = free.get(port, 1.0) - speed * seconds
            free[port] = left if left > _ROUNDING else 0.0
        found.append(speed)
    return found


def timeline(graph: Graph, order: Sequence[int] | None = None) -> Timeline:
    """Run `graph`. Coflows preempt those that are later in `order`; without one, they are served as they arrive."""
    nodes = graph.nodes
    rank: Mapping[int, int] = {k: place for place, k in enumerate(order or ())}
    waits, starts, ends = [len(node.after) for node in nodes], [0.0] * len(nodes), [0.0] * len(nodes)
    unsent: dict[int, float] = {}
    ending: list[tuple[float, int]] = []
    now, ready = 0.0, [k for k, count in enumerate(waits) if not count]
    while ready or unsent or ending:
        for k in ready:
            starts[k] = now
            if nodes[k].loads:
                unsent[k] = 1.0
            else:
                heapq.heappush(ending, (now + nodes[k].delay_s, k))
        active = list(unsent) if order is None else sorted(unsent, key=rank.__getitem__)
        moving = [(k, speed) for k, speed in zip(active, speeds(nodes[k] for k in active), strict=True) if speed]
        sent = min((now + unsent[k] / speed for k, speed in moving), default=math.inf)
        before, now = now, min(sent, ending[0][0] if ending else math.inf)
        for k, speed in moving:
            if before + unsent[k] / speed <= now:
                del unsent[k]
                heapq.heappush(ending, (now + nodes[k].delay_s, k))
            else:
                unsent[k] -= speed * (now - before)
        ready = []
        while ending and ending[0][0] <= now:
            _, k = heapq.heappop(ending)
            ends[k] = now
            for later in graph.successors[k]:
                waits[later] -= 1
                if not waits[later]:
                    ready.append(later)
    return Timeline(starts, ends)
