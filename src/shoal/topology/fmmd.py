"""A sparse graph designed for the network: links chosen by Frank-Wolfe steps, then weighed to agree fastest."""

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
"""Of pairs that differ nearly as much as the most different one, the one that loads the network least is taken."""
_GROWTH = 1.25
_SMALL = 1e-6
_SAME_EIGENVALUE, _TIE = 1e-5, 1e-8
"""Differences up to which eigenvalues, and what is computed from eigenvectors, count as equal: far above rounding."""


class Options(registry.Options):
    """How many links."""

    links: int | None = Field(
        default=None,
        ge=1,
        description="Most links of the graph, at least workers - 1 (default: as many as agree fastest, in seconds).",
    )
    relay: bool = Field(
        default=False,
        description="Whether parameters may reach a neighbour through other workers. Set it if many workers share one"
        " way out.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Design:
    """A graph with weights, by places. `seconds`: a round on the underlay, for one byte of parameters. `relays`:
    (source, from, to) where parameters do not come straight."""

    pairs: tuple[tuple[int, int], ...]
    weights: tuple[float, ...]
    rho: float
    seconds: float
    relays: tuple[tuple[int, int, int], ...] = ()

    @property
    def cost(self) -> float:
        """Seconds of a round by its spectral gap: what training takes, as far as it waits for agreement."""
        return self.seconds / max(1.0 - self.rho, 1e-15)


class Fmmd(OneRound):
    """Frank-Wolfe mixing matrix design: minimise ρ = ||W - J|| over mixtures of swaps, one link a step.

    W begins as I. Each step takes the eigenvector u of the eigenvalue of W - J that is largest in magnitude, the
    pair (i, j) with the largest (u_i - u_j)², and W ← (1 - γ) W + γ S_ij with γ = 2 / (step + 2), where S_ij swaps i
    and j. Where that eigenvalue is negative, the best "swap" is I itself. The links so chosen are then weighed anew.
    So many links are used as give the least (seconds of a round) / (1 - ρ), unless `links` says how many; the seconds
    are those of the underlay. Of pairs that do nearly as well the step prefers the one that loads the underlay least.

    With `relay` a round's seconds are those of the best relaying that was found, for every number of links.

    Repeated eigenvalues and ties are resolved by the order of the peers, so the design does not depend on how a machine
    rounds. A plan holds the outcome, as a graph.
    Asked directly it is for peers that share nothing, with one link each.

    Source: Sun, Nguyen and He, Communication Optimization for Decentralized Learning atop Bandwidth-limited Edge
    Networks (2025). The choice among near-equal pairs and of the number of links is ours.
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
    """The graph that agrees fastest on `underlay`, in seconds; with `links`, the best one of at most so many.

    Args:
        relay: messages may be handed on by others.
    """
    if len(peers) < 2:
        return Design(pairs=(), weights=(), rho=0.0, seconds=0.0)
    found = designs(peers, underlay, links=links, relay=relay)
    return min(found, key=lambda d: replace(d, rho=on_grid(d.rho)).cost) if links is None else found[-1]


def designs(
    peers: Sequence[Peer], underlay: Underlay, *, links: int | None = None, relay: bool = False
) -> list[Design]:
    """Designs with more and more links, each containing those before it; ρ never grows."""
    n = len(peers)
    if links is not None and links < n - 1:
        problem = f"{n} workers are not linked by fewer than {n - 1} links"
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
    """Without the links that came out with no weight to speak of, as far as ρ does not suffer."""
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
    """Up to `count` links, in the order in which Frank-Wolfe steps come upon them."""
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
    """A unit vector of the space that the orthonormal columns of `basis` span, the same for every basis of it: the
    projection of the peer that lies closest to the space; of equally close peers, the last."""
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


strategy = Fmmd
