"""A sparse graph designed for the cluster's network by Frank-Wolfe mixing matrix design.

Starting from W = I, each step links the two workers that differ most in the slowest-converging direction, preferring
lightly loaded links among near-equal pairs. The weights are then optimised to minimise ρ = ||W - J||, J = 11ᵀ/n. The
number of links minimises (seconds per round) / (1 - ρ), where a round lasts as long as its busiest shared link needs.

The planner computes the design once and stores it in the plan as a `graph`; this takes seconds for 32 workers. Plans
whose buckets have owners in different places are refused. A fixed graph converges more slowly per byte than changing
partners, so compare with `base-k-plus-1` and `alternating-exponential-ring` first.

Source: Sun, Nguyen and He, Communication Optimization for Decentralized Learning atop Bandwidth-limited Edge Networks
(2025). The choice among near-equal pairs, the number of links and the relay search are Shoal's.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import Field

from shoal.errors import UserError
from shoal.topology._protocol import Peer
from shoal.topology._relay import flows_of, relays
from shoal.topology._rounds import OneRound, Round
from shoal.topology._underlay import Underlay, separate
from shoal.topology._weights import Array, matrix_of, on_grid, optimise, rho
from shoal.utils import registry

_NEAR = 0.8
"""Pairs within this factor of the best gap count as near-equal; the one that loads the network least is chosen."""
_GROWTH = 1.25
_SMALL = 1e-6
_SAME_EIGENVALUE, _TIE = 1e-5, 1e-8
"""Tolerances for eigenvalues and for values derived from eigenvectors, far above rounding error."""


class Options(registry.Options):
    links: int | None = Field(
        default=None,
        ge=1,
        description="Most links in the graph, at least workers - 1 (default: the number that converges soonest).",
    )
    relay: bool = Field(
        default=False,
        description="Let workers forward each other's parameters; see `graph`. Set it if many workers share an uplink.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Design:
    """A weighted graph over peer indices. `seconds` is the duration of a round per byte of parameters; `relays` lists
    (source, from, to) for parameters that are not sent directly."""

    pairs: tuple[tuple[int, int], ...]
    weights: tuple[float, ...]
    rho: float
    seconds: float
    relays: tuple[tuple[int, int, int], ...] = ()

    @property
    def cost(self) -> float:
        """Seconds per round divided by the spectral gap, which is proportional to the time to consensus."""
        return self.seconds / max(1.0 - self.rho, 1e-15)


class Fmmd(OneRound):
    """Minimises ρ = ||W - J|| over convex combinations of swaps, adding one link per step.

    Each step takes the eigenvector u of the largest-magnitude eigenvalue of W - J and the pair (i, j) with the largest
    (u_i - u_j)², and sets W ← (1 - γ) W + γ S_ij, where γ = 2 / (step + 2) and S_ij swaps i and j. If that eigenvalue
    is negative, I takes the place of S_ij. Repeated eigenvalues and ties are resolved by peer order, so the design does
    not depend on a machine's rounding.

    Used directly rather than through `settle`, this class assumes that peers share no links.
    """

    def __init__(self, options: Options | None = None) -> None:
        self.options = options or Options()

    def made(self, peers: Sequence[Peer]) -> Round:
        made = design(peers, separate(peers), links=self.options.links)
        return Round.of(len(peers), [(i, j, w) for (i, j), w in zip(made.pairs, made.weights, strict=True)])


def settle(options: Options, *, base: Path, peers: Sequence[Peer], underlay: Callable[[], Underlay]) -> dict[str, Any]:
    """The design for `peers` on `underlay`, as a graph with weights."""
    if len(peers) < 2:
        return {"name": "complete"}
    made = design(peers, underlay(), links=options.links, relay=options.relay)
    edges = [[i, j, weight] for (i, j), weight in zip(made.pairs, made.weights, strict=True)]
    return {"name": "graph", "edges": edges, **({"relays": [list(r) for r in made.relays]} if made.relays else {})}


def design(peers: Sequence[Peer], underlay: Underlay, *, links: int | None = None, relay: bool = False) -> Design:
    """The graph that converges soonest on `underlay`, or the best with at most `links`. `relay` allows forwarding."""
    if len(peers) < 2:
        return Design(pairs=(), weights=(), rho=0.0, seconds=0.0)
    found = designs(peers, underlay, links=links, relay=relay)
    return min(found, key=lambda d: replace(d, rho=on_grid(d.rho)).cost) if links is None else found[-1]


def designs(
    peers: Sequence[Peer], underlay: Underlay, *, links: int | None = None, relay: bool = False
) -> list[Design]:
    """Nested designs with increasing numbers of links; ρ never increases."""
    n = len(peers)
    if links is not None and links < n - 1:
        problem = f"{n} workers cannot be connected by fewer than {n - 1} links"
        raise UserError(problem, key="mixing.topology.links", value=links, hint=f"write {n - 1} or more")
    limit = min(n * (n - 1) // 2, 2 * n * math.ceil(math.log2(n)) if links is None else links)
    pairs = select(peers, underlay, limit)
    found: list[Design] = []
    size, before = n - 1, []
    while True:
        size = min(size, len(pairs))
        start = [*before, *[0.0] * (size - len(before))]
        before = optimise(n, pairs[:size], start=start)
        found.append(_design(peers, underlay, pairs[:size], before, relay))
        if size == len(pairs):
            return found
        size = max(size + 1, math.ceil(size * _GROWTH))


def _design(
    peers: Sequence[Peer], underlay: Underlay, pairs: Sequence[tuple[int, int]], weights: list[float], relay: bool
) -> Design:
    """The `Design` for these links, without those of negligible weight."""
    used = [(pair, weight) for pair, weight in zip(pairs, weights, strict=True) if weight > _SMALL]
    kept, left = tuple(pair for pair, _ in used), tuple(weight for _, weight in used)
    wanted: dict[Peer, list[Peer]] = {peer: [] for peer in peers}
    for a, b in kept:
        wanted[peers[a]].append(peers[b])
        wanted[peers[b]].append(peers[a])
    trees = relays(underlay, wanted) if relay else {s: dict.fromkeys(takers, s) for s, takers in wanted.items()}
    at = {peer: n for n, peer in enumerate(peers)}
    return Design(
        pairs=kept,
        weights=left,
        rho=rho(matrix_of(len(peers), kept, left)),
        seconds=underlay.seconds(flows_of(trees)),
        relays=tuple(
            (at[source], at[parent], at[child])
            for source, tree in trees.items()
            for child, parent in tree.items()
            if parent != source or child not in wanted[source]
        ),
    )


def select(peers: Sequence[Peer], underlay: Underlay, count: int) -> list[tuple[int, int]]:
    """Up to `count` links, in the order in which the Frank-Wolfe steps choose them."""
    n = len(peers)
    chosen: dict[tuple[int, int], None] = {}
    loads = [0.0] * len(underlay.categories)
    w = np.eye(n)
    for step in range(1, 20 * count + 1):
        values, vectors = np.linalg.eigh(w - 1.0 / n)
        gamma = 2.0 / (step + 2)
        w *= 1.0 - gamma
        if -values[0] > values[-1] + _TIE:
            w += gamma * np.eye(n)
            continue
        i, j = _pair(_direction(vectors[:, values > values[-1] - _SAME_EIGENVALUE]), peers, underlay, chosen, loads)
        w += gamma * matrix_of(n, [(i, j)], [1.0])
        if (i, j) not in chosen:
            chosen[i, j] = None
            for c, seconds in _load(peers, underlay, i, j).items():
                loads[c] += seconds
            if len(chosen) == count:
                break
    return list(chosen)


def _direction(basis: Array) -> Array:
    """A unit vector in the span of the orthonormal `basis` that does not depend on the choice of basis: the projection
    of the peer closest to that space, or of the last among equally close peers."""
    closeness = (basis**2).sum(axis=1)
    peer = np.flatnonzero(closeness > closeness.max() - _TIE)[-1]
    return basis @ basis[peer] / math.sqrt(closeness[peer])


def _pair(
    u: Array, peers: Sequence[Peer], underlay: Underlay, chosen: Mapping[tuple[int, int], None], loads: list[float]
) -> tuple[int, int]:
    """The pair with the largest (u_i - u_j)², or one nearly as good that loads the network less."""
    gaps = np.triu((u[:, None] - u[None, :]) ** 2, k=1)
    i, j = divmod(int((gaps > gaps.max() - _TIE).argmax()), len(u))
    if (i, j) in chosen:
        return i, j

    def cost(pair: tuple[int, int]) -> tuple[float, int, tuple[int, int]]:
        seconds = max((loads[c] + more for c, more in _load(peers, underlay, *pair).items()), default=0.0)
        return seconds, -round(float(gaps[pair]) / _TIE), pair

    near = [(int(a), int(b)) for a, b in np.argwhere(gaps > _NEAR * gaps[i, j] - _TIE)]
    return min((pair for pair in near if pair not in chosen), key=cost)


def _load(peers: Sequence[Peer], underlay: Underlay, i: int, j: int) -> dict[int, float]:
    """Seconds that a link adds to each category it crosses, both ways, for one byte."""
    added: dict[int, float] = {}
    for flow in ((peers[i], peers[j]), (peers[j], peers[i])):
        for c in underlay.crossed(flow):
            added[c] = added.get(c, 0.0) + 1.0 / underlay.categories[c].bytes_per_s
    return added


kind = "topology"
strategy = Fmmd
