"""Base-(k+1) graph: at most k partners per step, and the exact average after one period for any number of workers.

Use it instead of `one-peer-exponential` when the number of workers n is not a power of two. W(t) is symmetric. The
period is at most 2 log_{k+1}(n) + 2 steps, and log_{k+1}(n) if n is a power of k + 1.

Source: Takezawa et al., Beyond Exponential Graph: Communication-Efficient Topologies for Decentralized Learning via
Finite-time Convergence (NeurIPS 2023), algorithms 1 to 3.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache

from pydantic import Field

from shoal.topology._protocol import Peer
from shoal.topology._rounds import Link, Round, Rounds
from shoal.utils import limits, registry

Places = tuple[int, ...]
Steps = list[list[Link]]
"""The links of each round of a sequence."""


class Options(registry.Options):
    k: int = Field(
        default=1,
        ge=1,
        le=limits.DEVICES,
        description="Most partners per step. Raise it to reach consensus in fewer steps, with more traffic in each.",
    )


class BaseKPlus1(Rounds):
    """The graph is built from two others.

    * The k-peer hyper-hypercube, for n whose prime factors are all at most k + 1: n is written as the product of the
      fewest numbers up to k + 1, and each round averages along one of these "digits" of the workers' indices.
    * The simple Base-(k+1) graph, for any n, written as the sum of a_l (k+1)^p_l with decreasing p_l and 1 ≤ a_l ≤ k.
      Each term is a set of workers that first averages internally. Every worker of the later sets then exchanges with
      one worker in each of the first set's a_1 pieces, with weight (k+1)^p_1 / n. It thereby gets the first set's share
      of the average, and each piece is left with the global mean, so it only has to average internally. Meanwhile the
      second set does the same with the sets after it.

    The full graph takes the largest factor p of n whose primes are at most k + 1, builds the simple graph in each of p
    parts, and joins the parts by a hyper-hypercube. The simple graph over all workers is used if it is not longer.
    """

    def __init__(self, options: Options | None = None) -> None:
        self.k = (options or Options()).k

    def period(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> int:
        return len(_rounds(len(peers), self.k))

    def round(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int) -> Round:
        rounds = _rounds(len(peers), self.k)
        return rounds[t % len(rounds)]


@lru_cache(maxsize=64)  # shared by all simulated workers
def _rounds(n: int, k: int) -> tuple[Round, ...]:
    """One period; a single worker has one round without links."""
    return tuple(Round.of(n, links) for links in base(tuple(range(n)), k) or [[]])


def base(places: Places, k: int) -> Steps:
    """The Base-(k+1) graph over `places` (algorithm 3)."""
    n = len(places)
    smooth = _smooth(n, k)
    simple = simple_base(places, k)
    size = n // smooth
    parts = [places[m * size : (m + 1) * size] for m in range(smooth)]
    split = _concurrently([simple_base(part, k) for part in parts])
    split += _concurrently([hyper_hypercube(across, k) for across in zip(*parts, strict=True)])
    return split if len(split) < len(simple) else simple


def simple_base(places: Places, k: int) -> Steps:
    """The simple Base-(k+1) graph over `places` (algorithm 2)."""
    n = len(places)
    pieces = _pieces(places, k)
    sets = [tuple(place for piece in part for place in piece) for part in pieces]
    if len(sets) == 1:
        return hyper_hypercube(places, k)
    inside = [hyper_hypercube(part, k) for part in sets]
    steps = _concurrently(inside)
    start = len(steps)
    for m, part in enumerate(pieces):
        later = [place for other in sets[m + 1 :] for place in other]
        if later:
            total = n - sum(len(other) for other in sets[:m])
            weight = len(part[0]) / total
            met = [(part[a][v], place, weight) for v, place in enumerate(later) for a in range(len(part))]
            _put(steps, start + m, met)
            for r, links in enumerate(_concurrently([hyper_hypercube(piece, k) for piece in part])):
                _put(steps, start + m + 1 + r, links)
    return steps


def hyper_hypercube(places: Places, k: int) -> Steps:
    """The k-peer hyper-hypercube over `places` (algorithm 1); their number has no prime factor above k + 1."""
    n, stride = len(places), 1
    steps: Steps = []
    for size in _factors(n, k):
        links = []
        for i in range(n):
            digit = i // stride % size
            links += [(places[i], places[i + (d - digit) * stride], 1.0 / size) for d in range(digit + 1, size)]
        steps.append(links)
        stride *= size
    return steps


@lru_cache(maxsize=1024)
def _factors(n: int, k: int) -> tuple[int, ...]:
    """`n` as a product of the fewest numbers from 2 to k + 1, the largest of them as large as can be."""
    if n == 1:
        return ()
    fitting = [size for size in range(min(n, k + 1), 1, -1) if n % size == 0 and _smooth(n // size, k) == n // size]
    ways = [(size, *_factors(n // size, k)) for size in fitting]
    return min(ways, key=len)


def _smooth(n: int, k: int) -> int:
    """The largest factor of `n` whose primes are at most k + 1."""
    smooth = 1
    for prime in range(2, k + 2):
        while n // smooth % prime == 0:
            smooth *= prime
    return smooth


def _pieces(places: Places, k: int) -> list[list[Places]]:
    """`places` as sets of a_l pieces of (k+1)^p_l, by the digits of their number in base k + 1, the largest first."""
    sets: list[list[Places]] = []
    at = 0
    while at < len(places):
        size = 1
        while size * (k + 1) <= len(places) - at:
            size *= k + 1
        count = (len(places) - at) // size
        sets.append([places[at + a * size : at + (a + 1) * size] for a in range(count)])
        at += count * size
    return sets


def _concurrently(sequences: Sequence[Steps]) -> Steps:
    """Merge sequences over disjoint workers so that they run concurrently."""
    length = max(map(len, sequences), default=0)
    return [[link for steps in sequences if r < len(steps) for link in steps[r]] for r in range(length)]


def _put(steps: Steps, at: int, links: list[Link]) -> None:
    steps += [[] for _ in range(at + 1 - len(steps))]
    steps[at] = steps[at] + links


kind = "topology"
strategy = BaseKPlus1
