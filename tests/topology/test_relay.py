"""Relay trees reach every receiver, are never slower than direct messages, and are near optimal when small."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from pathlib import Path

import networkx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.errors import UserError
from shoal.topology import Category, Topology, Underlay, make, relays, separate, settle, traffic, tree
from shoal.topology._relay import Tree, flows_of
from shoal.topology.graph import Graph
from shoal.topology.graph import Options as GraphOptions
from topology.building import peers_of

Wanted = dict[str, list[str]]


def shared(n: int, seed: int) -> Underlay:
    """Own up- and downlinks, and a few parts that arbitrary flows share."""
    rng = np.random.default_rng(seed)
    peers = peers_of(n)
    flows = [(a, b) for a in peers for b in peers if a != b]
    parts = [
        Category(
            name=f"part {k}",
            bytes_per_s=float(rng.uniform(0.1, 1.0)),
            flows=frozenset(flow for flow in flows if rng.random() < 0.4),
        )
        for k in range(int(rng.integers(1, 5)))
    ]
    return Underlay([*separate(peers).categories, *parts])


def sites(count: int, each: int, slow: float) -> Underlay:
    """The workers of a site share an uplink and a downlink."""
    peers = peers_of(count * each)
    on = {peer: k // each for k, peer in enumerate(peers)}
    ways = [
        Category(
            name=f"{name} {k}",
            bytes_per_s=slow,
            flows=frozenset((a, b) for a in peers for b in peers if on[a] != on[b] and on[(a, b)[end]] == k),
        )
        for k in range(count)
        for end, name in enumerate(("out of", "into"))
    ]
    return Underlay([*separate(peers).categories, *ways])


def random_wanted(n: int, seed: int) -> Wanted:
    graph = networkx.gnp_random_graph(n, 0.6, seed=seed)
    peers = peers_of(n)
    return {peers[i]: [peers[j] for j in sorted(graph[i])] for i in range(n)}


def straight(wanted: Wanted) -> dict[str, Tree]:
    return {source: dict.fromkeys(takers, source) for source, takers in wanted.items()}


@pytest.mark.system
@settings(max_examples=60, deadline=None)
@given(st.integers(2, 8), st.integers(0, 2**20))
def test_relaying_reaches_everybody_and_never_takes_longer(n: int, seed: int) -> None:
    underlay, wanted = shared(n, seed), random_wanted(n, seed)
    found = relays(underlay, wanted)
    assert underlay.seconds(flows_of(found)) <= underlay.seconds(flows_of(straight(wanted))) * (1 + 1e-12)
    for source, takers in wanted.items():
        assert set(takers) <= set(found[source]) and source not in found[source]
        for child in found[source]:
            seen = {child}
            while child != source:  # every path leads back to the source
                child = found[source][child]
                assert child not in seen
                seen.add(child)
        idle = set(found[source]) - set(found[source].values()) - set(takers)
        assert not idle


def every_tree(peers: Sequence[str], source: str, takers: list[str]) -> list[Tree]:
    """All trees from `source` that reach `takers`, through any others."""
    others = [peer for peer in peers if peer != source]
    found: list[Tree] = []
    for parents in product([None, *peers], repeat=len(others)):
        way = {child: parent for child, parent in zip(others, parents, strict=True) if parent is not None}
        graph = networkx.DiGraph([(parent, child) for child, parent in way.items()])
        graph.add_node(source)
        if set(takers) <= set(way) and set(way) == set(networkx.descendants(graph, source)):
            found.append(way)
    return found


@pytest.mark.system
def test_brute_force_on_four_workers_bounds_the_search() -> None:
    """At least nine of ten within a tenth of the best of all trees; none above one and a half of it."""
    over = []
    for seed in range(12):
        underlay, wanted = shared(4, seed), random_wanted(4, seed + 100)
        choices = [[flows_of({s: way}) for way in every_tree(peers_of(4), s, takers)] for s, takers in wanted.items()]
        loads = [np.unique([underlay.loads(flows) for flows in each], axis=0) for each in choices]
        sums = loads[0][:, None, :] + loads[1][None, :, :]
        first = np.unique(sums.reshape(-1, sums.shape[-1]), axis=0)
        second = (loads[2][:, None, :] + loads[3][None, :, :]).reshape(-1, sums.shape[-1])
        best = min(float((first + more).max(axis=1).min()) for more in np.unique(second, axis=0))
        over.append(underlay.seconds(flows_of(relays(underlay, wanted))) / best if best else 1.0)
    assert min(over) >= 1 - 1e-9 and max(over) <= 1.5
    assert sum(ratio <= 1.1 for ratio in over) >= 0.9 * len(over), over


@pytest.mark.system
@pytest.mark.parametrize(("count", "each"), [(2, 3), (3, 3), (4, 4)])
def test_one_copy_leaves_a_site_for_each_of_the_others(count: int, each: int) -> None:
    """All-to-all behind slow uplinks: direct messages send a copy per remote worker, relays at best one per site, or a
    single one that the other sites forward."""
    peers = peers_of(count * each)
    underlay, wanted = sites(count, each, 0.01), {p: [q for q in peers if q != p] for p in peers}
    before, after = (underlay.seconds(flows_of(trees)) for trees in (straight(wanted), relays(underlay, wanted)))
    assert before == pytest.approx(100 * each * each * (count - 1))
    assert after == pytest.approx(100 * each * (count - 1))  # into each site, each worker elsewhere once


def test_a_graph_with_relays_says_how_everything_travels() -> None:
    graph = Graph(GraphOptions(edges=((0, 1), (1, 2), (0, 2)), relays=((0, 1, 2), (1, 3, 2), (1, 0, 3))))
    peers = peers_of(4)
    a, b, c, d = peers
    assert tree(graph, peers, {}, 0, a) == {b: a, c: b}
    assert tree(graph, peers, {}, 0, b) == {a: b, c: d, d: a}
    assert tree(graph, peers, {}, 0, d) == {}
    plain = Graph(GraphOptions(edges=((0, 1), (0, 3))))
    assert traffic(plain, peers, {}, 0) == {(a, b): 1, (b, a): 1, (a, d): 1, (d, a): 1}
    with pytest.raises(UserError, match="reaches 'd0003'"):
        tree(Graph(GraphOptions(edges=((0, 1),), relays=((0, 2, 3),))), peers, {}, 0, a)


@pytest.mark.system
def test_a_design_with_relays_is_no_slower_and_is_kept_as_a_graph() -> None:
    peers, underlay = peers_of(8), sites(2, 4, 0.05)

    def made(relay: bool) -> Topology:
        wanted = {"name": "fmmd", "links": 20, "relay": relay}
        return make(settle(wanted, base=Path(), peers=peers, underlay=lambda: underlay))

    shapes = {relay: made(relay) for relay in (False, True)}
    assert getattr(shapes[True], "relays", ()) and not getattr(shapes[False], "relays", ())
    rounds = {relay: underlay.seconds(traffic(shape, peers, {}, 0)) for relay, shape in shapes.items()}
    assert rounds[True] < 0.6 * rounds[False]
