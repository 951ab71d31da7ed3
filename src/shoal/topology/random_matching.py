"""Random partners, others at every step: a graph that varies in time, from a seed."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from functools import lru_cache

from pydantic import Field

from shoal.topology._protocol import Peer
from shoal.topology._rounds import Round, Rounds
from shoal.topology._weights import metropolis
from shoal.utils import registry


class Options(registry.Options):
    """What is random, and how much."""

    degree: int = Field(
        default=1,
        ge=1,
        description="Matchings per step, so most partners of a worker. Raise it to agree in fewer steps.",
    )
    seed: int = Field(default=0, ge=0, description="Decides who meets whom.")
    period: int = Field(default=128, ge=1, description="Steps after which the matchings come again.")


class RandomMatching(Rounds):
    """At step t all workers are matched at random, `degree` times over; with an odd number, one rests each time.

    One matching averages in pairs with weight 1/2. Several are laid over one another, and their links, each counted
    once, have Metropolis weights. Every W(t) is symmetric and doubly stochastic. No finite number of steps is exact;
    after a matching the expected squared distance from the average is (n - 2)/(2 (n - 1)) of what it was, for even n.

    The draw depends on seed, step and number of workers alone, through SHA-256, so it is the same on every machine.
    Source: Boyd, Ghosh, Prabhakar and Shah, Randomized gossip algorithms (2006), whose synchronous model this is.
    """

    def __init__(self, options: Options | None = None) -> None:
        self.options = options or Options()

    def period(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> int:
        return self.options.period if len(peers) > 2 else 1

    def round(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int) -> Round:
        o = self.options
        return _matched(len(peers), o.degree, o.seed, t % self.period(peers, island))


@lru_cache(maxsize=512)  # a thousand virtual workers ask for the same
def _matched(n: int, degree: int, seed: int, t: int) -> Round:
    pairs: dict[tuple[int, int], None] = {}
    for layer in range(degree):
        order = sorted(range(n), key=lambda i: hashlib.sha256(f"{seed} {t} {layer} {i}".encode()).digest())
        for a, b in zip(order[::2], order[1::2], strict=False):
            pairs[min(a, b), max(a, b)] = None
    return Round.of(n, [(i, j, w) for (i, j), w in zip(pairs, metropolis(n, list(pairs)), strict=True)])


strategy = RandomMatching
