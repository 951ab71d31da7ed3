"""The ways between devices as an estimate sees them: latency, rate, and what each way shares with others."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cache

from shoal.cluster import Cluster
from shoal.core.network import ways


@dataclass(frozen=True, slots=True)
class LinkCost:
    """From one device to another.

    Args:
        rate: bytes/s, if nobody else sends.
        crosses: (name, bytes/s) of everything that its transfers share with others.
    """

    latency_s: float
    rate: float
    crosses: tuple[tuple[str, float], ...]

    def seconds(self, nbytes: float) -> float:
        return self.latency_s + nbytes / self.rate


class Wires:
    """The ways of `cluster`, each made when first asked for."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.way = cache(self._way)

    def _way(self, src: str, dst: str) -> LinkCost:
        crosses, latency = ways(self.cluster, src, dst), self.cluster.link(src, dst).latency_s
        return LinkCost(latency, min(crosses.values(), default=math.inf), tuple(crosses.items()))
