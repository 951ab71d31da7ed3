"""Closed-form costs of ring and direct all-reduces, for planners and predictions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import permutations

from shoal.cluster import Cluster
from shoal.core.network import underlay_of
from shoal.planners._links import LinkCost, LinkCosts, busy_seconds

HANDLING_S = 0.3e-3
"""CPU time per message of any size (docs/benchmarks.md). The simulator omits it, and would therefore favour one bucket
per parameter."""


def ring_links(wires: LinkCosts, ring: Sequence[str]) -> list[LinkCost]:
    """The link from each device of `ring` to the next."""
    return [*map(wires.way, ring, (*ring[1:], ring[0]))] if len(ring) > 1 else []


def per_byte_s(wires: LinkCosts, ring: Sequence[str]) -> float:
    """Seconds per byte of a ring all-reduce, without latency."""
    share = 2.0 - 2.0 / len(ring)
    return max(busy_seconds((link, share) for link in ring_links(wires, sorted(ring))).values(), default=0.0)


@dataclass(frozen=True, slots=True)
class DirectAllReduce:
    """An all-reduce in all-to-all hops.

    Args:
        hop_byte_s: the busiest link's time in a hop that sends one byte between every pair.
        hop_latency_s: the highest latency.
        hops: with 1, every peer sends all bytes to every other; with 2, it sends 1/n of them in each hop.
    """

    peers: int
    hop_byte_s: float
    hop_latency_s: float
    hops: int = 2

    @classmethod
    def among(cls, cluster: Cluster, peers: Sequence[str]) -> DirectAllReduce:
        links = underlay_of(cluster, peers).categories
        busiest = max((len(link.flows) / link.bytes_per_s for link in links), default=0.0)
        return cls(len(peers), busiest, max(cluster.link(*pair).latency_s for pair in permutations(peers, 2)))

    @property
    def latency_s(self) -> float:
        return self.hops * self.hop_latency_s

    @property
    def chunks(self) -> int:
        """A message has one of this many equal parts of the bytes."""
        return 1 if self.hops == 1 else self.peers

    def sending_s(self, nbytes: float) -> float:
        """How long the all-reduce of `nbytes` occupies the links."""
        return self.hops * self.hop_byte_s * nbytes / self.chunks
