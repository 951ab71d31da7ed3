"""Exponential graph over islands in which only half of the islands use the slow links at each step.

Use it for fast islands joined by slow links. With N islands, round r = 0 … ceil(log2 N) - 1 pairs island i with island
i XOR 2^r and takes two steps. The round's pairs are coloured alternately, in the order of their lower island. In each
step the pairs of one colour average over both islands, while all other islands, including those without a partner,
average internally. For four islands:

    t = 0   [A B] [C] [D]        t = 2   [A C] [B] [D]
    t = 1   [A] [B] [C D]        t = 3   [A] [B D] [C]

The average is exact at every step for one island, at every other step for two, and after 2p steps from the start of a
round for 2^p equal islands. Otherwise consensus is in general reached only in the limit.

Source: Wang et al., From Promise to Practice (ICLR 2025), for 2^p equal islands; the other cases are Shoal's.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.topology._partition import Partition
from shoal.topology._protocol import Peer


class AlternatingExponentialRing(Partition):
    """Islands are the nodes 0 … N-1, in the order of their numbers. A peer missing from `island` is on island 0."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, int], tuple[Sequence[Peer], Mapping[Peer, int], _Islands]] = {}

    def period(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> int:
        return max(1, 2 * _rounds(len(self._islands(peers, island).members)))

    def group(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Sequence[Peer]:
        islands = self._islands(peers, island)
        node = islands.node[me]
        other = _across(node, len(islands.members), t)
        if other is None:
            return islands.members[node]
        return tuple(sorted(islands.members[node] + islands.members[other]))

    def _islands(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> _Islands:
        """The peers of each node. Costs O(n), so it is cached by the identity of the arguments, which are never
        modified. The cache holds them so that their identities are not reused."""
        key = (id(peers), id(island))
        if key not in self._known:
            if len(self._known) >= _CACHE_SIZE:
                self._known.clear()
            self._known[key] = (peers, island, _Islands.of(peers, island))
        return self._known[key][2]


_CACHE_SIZE = 64
"""Owner sets cached per topology; at least the number of one worker's sync groups."""


@dataclass(frozen=True, slots=True)
class _Islands:
    members: tuple[tuple[Peer, ...], ...]  # per node, sorted
    node: Mapping[Peer, int]

    @classmethod
    def of(cls, peers: Sequence[Peer], island: Mapping[Peer, int]) -> _Islands:
        by_number: dict[int, list[Peer]] = {}
        for peer in peers:
            by_number.setdefault(island.get(peer, 0), []).append(peer)
        members = tuple(tuple(by_number[number]) for number in sorted(by_number))
        return cls(members, {peer: node for node, group in enumerate(members) for peer in group})


def _rounds(nodes: int) -> int:
    return (nodes - 1).bit_length()


def _across(node: int, nodes: int, t: int) -> int | None:
    """The node that `node` averages with at step t, or None if it averages inside itself."""
    if nodes == 1:
        return None
    r, colour = divmod(t % (2 * _rounds(nodes)), 2)
    other = node ^ (1 << r)
    if other >= nodes:
        return None
    low = min(node, other)
    # Lower nodes lack bit r. Counted in their order they alternate as bit 0 does, or as bit 1 where r = 0.
    mine = (low if r else low >> 1) & 1
    return other if mine == colour else None


kind = "topology"
strategy = AlternatingExponentialRing
