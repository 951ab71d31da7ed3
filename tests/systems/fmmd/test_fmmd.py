"""Designed graphs: optimised weights, link selection, and their cost on the underlay."""

from __future__ import annotations

from itertools import combinations, pairwise
from pathlib import Path

import networkx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.errors import UserError
from shoal.systems.fmmd.fmmd import Design, design, designs, select
from shoal.topology import Category, Underlay, check, make, separate, settle, spectral
from shoal.topology._weights import OWN, best_constant, matrix_of, metropolis, optimise, rho
from soak import some
from topology.building import EXACT, assert_doubly_stochastic, matrices_of, peers_of

pytestmark = pytest.mark.system

Pairs = list[tuple[int, int]]


def cycle(n: int) -> Pairs:
    return [(i, i + 1) for i in range(n - 1)] + [(0, n - 1)]


def connected(n: int, p: float, seed: int) -> Pairs:
    graph = networkx.gnp_random_graph(n, p, seed=seed)
    graph.add_edges_from(pairwise(range(n)))
    return sorted((min(e), max(e)) for e in graph.edges)


@settings(max_examples=40, deadline=None)
@given(st.integers(3, 16), st.floats(0.05, 0.8), st.integers(0, 2**20))
def test_the_best_constant_weight_is_that_of_the_laplacian(n: int, p: float, seed: int) -> None:
    pairs = connected(n, p, seed)
    values = np.linalg.eigvalsh(networkx.laplacian_matrix(networkx.Graph(pairs), nodelist=range(n)).toarray())
    w = matrix_of(n, pairs, [best_constant(n, pairs)] * len(pairs))
    assert rho(w) == pytest.approx((values[-1] - values[1]) / (values[-1] + values[1]), abs=1e-10)


@settings(max_examples=25, deadline=None)
@given(st.integers(2, 12), st.floats(0.05, 0.8), st.integers(0, 2**20))
def test_optimised_weights_are_feasible_and_no_worse_than_any_simple_rule(n: int, p: float, seed: int) -> None:
    pairs = connected(n, p, seed)
    w = matrix_of(n, pairs, optimise(n, pairs))
    assert (w >= 0).all() and (w.diagonal() >= OWN - EXACT).all()
    np.testing.assert_allclose(w.sum(axis=1), 1, atol=EXACT)
    assert rho(w) <= rho(matrix_of(n, pairs, metropolis(n, pairs))) + EXACT
    largest = min(best_constant(n, pairs), (1 - OWN) / max(d for _, d in networkx.Graph(pairs).degree))
    assert rho(w) <= rho(matrix_of(n, pairs, [largest] * len(pairs))) + EXACT


@pytest.mark.parametrize("n", [5, 8])
def test_on_a_cycle_the_constant_weight_is_the_optimum(n: int) -> None:
    """All edges of a cycle are alike, and ρ is convex, so equal weights are best."""
    values = 2 - 2 * np.cos(2 * np.pi * np.arange(1, n) / n)
    best = (values.max() - values.min()) / (values.max() + values.min())
    assert rho(matrix_of(n, cycle(n), optimise(n, cycle(n)))) == pytest.approx(best, abs=1e-9)


def test_on_a_path_of_three_the_optimum_is_a_half() -> None:
    """W has the eigenvalues 1 - a and 1 - 3a for equal weights a: they are ± 1/2 at a = 1/2, where the middle keeps
    nothing; it must keep a little."""
    assert rho(matrix_of(3, [(0, 1), (1, 2)], optimise(3, [(0, 1), (1, 2)]))) == pytest.approx(0.5 + OWN / 2, abs=1e-6)


@pytest.mark.parametrize(
    ("n", "limits"), [(10, {9: 0.996, 20: 0.915, 34: 0.856}), pytest.param(16, {}, marks=pytest.mark.slow)]
)
def test_more_links_never_agree_more_slowly_and_stay_below_the_known_figures(n: int, limits: dict[int, float]) -> None:
    """The limits are the plain Frank-Wolfe iterate's figures, whose weights are not optimised."""
    found = designs(peers_of(n), separate(peers_of(n)))
    for less, more in pairwise(found):
        assert more.rho <= less.rho + 1e-9 and len(more.pairs) > len(less.pairs)
    for links, limit in limits.items():
        assert min(d.rho for d in found if len(d.pairs) <= links) < limit
    for made in found:
        w = matrix_of(n, made.pairs, made.weights)
        assert_doubly_stochastic(w, symmetric=False)
        assert made.rho == pytest.approx(np.abs(np.linalg.eigvalsh(w - 1 / n)).max(), abs=EXACT)
        assert made.rho < 1 - 1e-4  # connected
    chosen = design(peers_of(n), separate(peers_of(n)))
    assert chosen in found and chosen.cost == min(d.seconds / (1 - d.rho) for d in found)


@pytest.mark.parametrize("links", [4, 5, 6])
def test_brute_force_on_five_workers_bounds_the_heuristic(links: int) -> None:
    n, every = 5, list(combinations(range(5), 2))
    graphs = [list(pairs) for pairs in combinations(every, links)]
    whole = [
        pairs for pairs in graphs if len(set(sum(pairs, ()))) == n and networkx.is_connected(networkx.Graph(pairs))
    ]
    kinds: list[tuple[networkx.Graph, Pairs]] = []
    for pairs in whole:
        graph = networkx.Graph(pairs)
        if not any(
            networkx.faster_could_be_isomorphic(graph, known) and networkx.is_isomorphic(graph, known)
            for known, _ in kinds
        ):
            kinds.append((graph, pairs))
    best = min(rho(matrix_of(n, pairs, optimise(n, pairs))) for _, pairs in kinds)
    found = designs(peers_of(n), separate(peers_of(n)), links=links)[-1]
    assert best - 1e-6 <= found.rho and 1 - found.rho >= 0.5 * (1 - best)


def two_sites(each: int, slow: float) -> Underlay:
    """Peers on two sites; all flows from one to the other share a pipe."""
    peers = peers_of(2 * each)
    sides = peers[:each], peers[each:]
    pipes = [
        Category(name=name, bytes_per_s=slow, flows=frozenset((a, b) for a in src for b in dst))
        for name, (src, dst) in {"there": sides, "back": sides[::-1]}.items()
    ]
    return Underlay([*separate(peers).categories, *pipes])


def test_a_slow_pipe_between_sites_is_used_less() -> None:
    def across(made: Design) -> int:
        return sum((i < 6) != (j < 6) for i, j in made.pairs)

    fast, slow = (design(peers_of(12), underlay) for underlay in (separate(peers_of(12)), two_sites(6, 0.1)))
    assert 1 <= across(slow) < across(fast)
    assert slow.seconds == max(len(slow.pairs) and 10.0 * across(slow), 1.0)
    flows = {(peers_of(12)[a], peers_of(12)[b]): 1.0 for i, j in fast.pairs for a, b in ((i, j), (j, i))}
    assert slow.cost < two_sites(6, 0.1).seconds(flows) / (1 - fast.rho)


def test_links_come_in_an_order_and_join_everybody_first() -> None:
    for n in (2, 3, 7, 16):
        pairs = select(peers_of(n), separate(peers_of(n)), n * (n - 1) // 2)
        assert len(set(pairs)) == len(pairs) and all(i < j for i, j in pairs)
        assert networkx.is_connected(networkx.Graph(pairs[: n - 1]))


def test_a_plan_holds_the_design_as_a_graph() -> None:
    peers = peers_of(9)
    chosen = settle({"name": "fmmd", "links": 12}, base=Path(), peers=peers, underlay=lambda: separate(peers))
    assert isinstance(chosen, dict) and chosen["name"] == "graph" and len(chosen["edges"]) <= 12
    check(make(chosen), peers, {})
    asked = make({"name": "fmmd", "links": 12})
    check(asked, peers, {})
    np.testing.assert_array_equal(matrices_of(make(chosen), peers)[0], matrices_of(asked, peers)[0])
    assert spectral(asked, peers, {}) == pytest.approx(design(peers, separate(peers), links=12).rho, abs=EXACT)


def test_one_worker_and_too_few_links() -> None:
    assert make("fmmd").takes(("a",), {}, 0, "a") == {"a": 1.0}
    assert settle("fmmd", base=Path(), peers=("a",), underlay=lambda: separate(("a",))) == {"name": "complete"}
    with pytest.raises(UserError, match="fewer than 8 links"):
        design(peers_of(9), separate(peers_of(9)), links=7)


@pytest.mark.parametrize(("n", "links"), [(3, None), (4, 4), (4, None), (6, None), (9, 14), (12, None)])
def test_a_design_does_not_depend_on_rounding(n: int, links: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Noise in the last bits gives other eigenvalues there, and another basis of each repeated eigenvalue's space."""
    peers, eigh, noise = peers_of(n), np.linalg.eigh, np.random.default_rng(0)
    expected = design(peers, separate(peers), links=links)

    def perturbed(w: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        error = noise.normal(scale=2e-16, size=w.shape)
        return eigh(w + error + error.T)

    monkeypatch.setattr(np.linalg, "eigh", perturbed)
    monkeypatch.setattr(np.linalg, "eigvalsh", lambda w: perturbed(w)[0])
    for _ in some(range(2), 1):
        found = design(peers, separate(peers), links=links)
        assert (found.pairs, found.weights) == (expected.pairs, expected.weights)
