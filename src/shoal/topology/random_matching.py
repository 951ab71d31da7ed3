"""Random pairs that change at every step, drawn from a seed.

Each pair averages with weight 1/2; with an odd number of workers, one is idle. Several matchings are overlaid with
Metropolis weights. Consensus is in general reached only in the limit: for even n, a matching multiplies the expected
squared distance from the average by (n - 2)/(2 (n - 1)). The draw is a SHA-256 hash of seed and step, so it is the
same on every machine.

Source: Boyd et al., Randomized gossip algorithms (2006), synchronous model.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from functools import lru_cache

from pydantic import Field

from shoal.topology._protocol import Peer
from shoal.topology._rounds import Round, Rounds
from shoal.topology._weights import metropolis
from shoal.utils import limits, registry


class Options(registry.Options):
    degree: int = Field(
        default=1,
        ge=1,
        le=limits.DEVICES,
        description="Matchings per step, and so the most partners per worker. Raise it for faster consensus.",
    )
    seed: int = Field(default=0, ge=0, description="Seed of the matchings.")
    period: int = Field(default=128, ge=1, description="Steps after which the matchings repeat.")


class RandomMatching(Rounds):
    def __init__(self, options: Options | None = None) -> None:
        self.options = options or Options()

    def period(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> int:
        return self.options.period if len(peers) > 2 else 1

    def round(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int) -> Round:
        o = self.options
        return _matched(len(peers), o.degree, o.seed, t % self.period(peers, island))


@lru_cache(maxsize=512)  # shared by all simulated workers
def _matched(n: int, degree: int, seed: int, t: int) -> Round:
    pairs: dict[tuple[int, int], None] = {}
    for layer in range(degree):
        order = sorted(range(n), key=lambda i: hashlib.sha256(f"{seed} {t} {layer} {i}".encode()).digest())
        for a, b in zip(order[::2], order[1::2], strict=False):
            pairs[min(a, b), max(a, b)] = None
    return Round.of(n, [(i, j, w) for (i, j), w in zip(pairs, metropolis(n, list(pairs)), strict=True)])


strategy = RandomMatching
