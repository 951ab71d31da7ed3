"""The duration of a round of communication on a network with shared links."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from shoal.topology._protocol import Peer

Flow = tuple[Peer, Peer]
"""(sender, receiver)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Category:
    """The flows that share one bottleneck, such as an uplink, and its capacity."""

    name: str
    bytes_per_s: float
    flows: frozenset[Flow]


class Underlay:
    """A network described only by its categories, without its internal structure.

    Source: Sun, Nguyen and He, Communication Optimization for Decentralized Learning atop Bandwidth-limited Edge
    Networks (2025), whose τ(E) = max over F of κ |E ∩ F| / C_F this is. For relaying see `relays`.
    """

    def __init__(self, categories: Iterable[Category]) -> None:
        self.categories = tuple(categories)
        self._crossed: dict[Flow, list[int]] = {}
        for c, category in enumerate(self.categories):
            for flow in category.flows:
                self._crossed.setdefault(flow, []).append(c)

    def loads(self, traffic: Mapping[Flow, float]) -> list[float]:
        """Seconds that each category needs for `traffic` (bytes per flow)."""
        loads = [0.0] * len(self.categories)
        for flow, nbytes in traffic.items():
            for c in self._crossed.get(flow, ()):
                loads[c] += nbytes / self.categories[c].bytes_per_s
        return loads

    def seconds(self, traffic: Mapping[Flow, float]) -> float:
        """The duration of `traffic` (bytes per flow, all starting together): that of the most loaded category.

        Ignoring latency, this equals the time under max-min fair sharing for equal flows, and is a lower bound
        otherwise.
        """
        return max(self.loads(traffic), default=0.0)

    def crossed(self, flow: Flow) -> Sequence[int]:
        """The categories of `flow`, by index."""
        return self._crossed.get(flow, ())


def separate(peers: Sequence[Peer]) -> Underlay:
    """An underlay in which each peer has its own uplink and downlink of 1 B/s, and nothing is shared."""
    ups = (Category(name=f"up {p}", bytes_per_s=1.0, flows=frozenset((p, q) for q in peers if q != p)) for p in peers)
    downs = (
        Category(name=f"down {p}", bytes_per_s=1.0, flows=frozenset((q, p) for q in peers if q != p)) for p in peers
    )
    return Underlay((*ups, *downs))
