"""Links between devices in the cost model: latency, bandwidth and shared resources."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache

from shoal.cluster import Cluster
from shoal.core.network import ways


@dataclass(frozen=True, slots=True)
class LinkCost:
    """The link from one device to another.

    Args:
        rate: bytes/s without contention.
        crosses: (name, bytes/s) of each pipe, uplink and downlink that it may share with other links.
    """

    latency_s: float
    rate: float
    crosses: tuple[tuple[str, float], ...]

    def seconds(self, nbytes: float) -> float:
        return self.latency_s + nbytes / self.rate


def busy_seconds(transfers: Iterable[tuple[LinkCost, float]]) -> dict[str, float]:
    """Pipe, uplink or downlink → how long these (link, bytes) transfers occupy it."""
    loads: dict[str, float] = defaultdict(float)
    for link, nbytes in transfers:
        for name, capacity in link.crosses:
            loads[name] += nbytes / capacity
    return loads


class LinkCosts:
    """The links of `cluster`, computed on demand and cached."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.way = cache(self._way)

    def _way(self, src: str, dst: str) -> LinkCost:
        crosses, latency = ways(self.cluster, src, dst), self.cluster.link(src, dst).latency_s
        return LinkCost(latency, min(crosses.values(), default=math.inf), tuple(crosses.items()))
