"""Base classes of topologies that are a sequence of symmetric rounds, each given by its weighted links."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from shoal.topology._partition import place
from shoal.topology._protocol import Peer

Link = tuple[int, int, float]
"""Two indices into the sorted peers, and the weight of their link."""


@dataclass(frozen=True, slots=True)
class Round:
    """One symmetric W(t). `rows[i]` maps the sorted column indices of row i to its non-zero weights.

    `groups` is true if W is a partition into groups with weights 1/|group|.
    """

    rows: tuple[Mapping[int, float], ...]
    groups: bool

    @classmethod
    def of(cls, n: int, links: Iterable[Link]) -> Round:
        """The round with these links, each given once. The diagonal completes each row to 1."""
        others: list[dict[int, float]] = [{} for _ in range(n)]
        for i, j, weight in links:
            others[i][j] = others[j][i] = weight
        rows = tuple(dict(sorted({**row, i: 1.0 - math.fsum(row.values())}.items())) for i, row in enumerate(others))
        return cls(rows, all(_is_group(rows, row) for row in rows))


def _is_group(rows: Sequence[Mapping[int, float]], row: Mapping[int, float]) -> bool:
    alike = all(math.isclose(weight, 1.0 / len(row), rel_tol=1e-12) for weight in row.values())
    return alike and all(rows[j].keys() == row.keys() for j in row)


class Rounds(ABC):
    """A topology made of rounds. `round` is called for every row, so it should cache expensive results."""

    fixed = False
    directed = False

    @abstractmethod
    def period(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> int: ...

    @abstractmethod
    def round(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int) -> Round: ...

    def takes(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Mapping[Peer, float]:
        row = self.round(peers, island, t).rows[place(peers, me)]
        return {peers[j]: weight for j, weight in row.items()}

    def gives(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Sequence[Peer]:
        return tuple(peer for peer in self.takes(peers, island, t, me) if peer != me)

    def group(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Sequence[Peer] | None:
        return tuple(self.takes(peers, island, t, me)) if self.round(peers, island, t).groups else None


class OneRound(Rounds):
    """The same graph at every step."""

    fixed = True
    _known: tuple[Sequence[Peer], Round] | None = None

    @abstractmethod
    def made(self, peers: Sequence[Peer]) -> Round: ...

    def period(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> int:
        return 1

    def round(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int) -> Round:
        if self._known is None or self._known[0] is not peers:
            self._known = (peers, self.made(peers))
        return self._known[1]
