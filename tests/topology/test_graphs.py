"""Explicit graphs and matrices, random matchings, and how a job names them."""

from __future__ import annotations

import json
import math
from itertools import pairwise
from pathlib import Path

import networkx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError

from shoal.errors import UserError
from shoal.topology import check, make, separate, settle, spectral
from topology.building import EXACT, assert_doubly_stochastic, matrices_of, peers_of


def settled(chosen: dict[str, object], base: Path, n: int) -> object:
    return settle(chosen, base=base, peers=peers_of(n), underlay=lambda: separate(peers_of(n)))


@pytest.mark.system
@settings(max_examples=60, deadline=None)
@given(st.integers(2, 24), st.floats(0.05, 0.9), st.integers(0, 2**20))
def test_metropolis_weights_on_any_graph(n: int, p: float, seed: int) -> None:
    """Weights 1 / (1 + larger degree), the contraction that of dense eigenvalues."""
    graph = networkx.gnp_random_graph(n, p, seed=seed)
    graph.add_edges_from(pairwise(range(n)))
    topology = make({"name": "graph", "edges": [list(edge) for edge in graph.edges]})
    (w,) = matrices_of(topology, peers_of(n))
    assert_doubly_stochastic(w)
    for i, j in graph.edges:
        assert w[i, j] == 1 / (1 + max(graph.degree[i], graph.degree[j]))
    assert np.count_nonzero(w) == 2 * graph.number_of_edges() + n
    values = np.sort(np.linalg.eigvalsh(w))
    assert spectral(topology, peers_of(n), {}) == pytest.approx(max(-values[0], values[-2]), abs=EXACT)
    check(topology, peers_of(n), {})


def test_edges_by_name_by_number_and_with_weights() -> None:
    peers = ("a", "b", "e")
    named = make({"name": "graph", "edges": [["b", "a"], ["b", 2]]})
    assert named.takes(peers, {}, 0, "a") == pytest.approx({"a": 2 / 3, "b": 1 / 3})
    assert named.gives(peers, {}, 0, "b") == ("a", "e") and named.fixed
    weighed = make({"name": "graph", "edges": [[0, 1, 0.2], [1, 2, 0.5]]})
    assert weighed.takes(peers, {}, 5, "b") == pytest.approx({"a": 0.2, "b": 0.3, "e": 0.5})
    too_much = make({"name": "graph", "edges": [[0, 1, 0.7], [1, 2, 0.5]]})
    with pytest.raises(UserError, match="row 'b'"):
        check(too_much, peers, {})


def test_a_complete_graph_is_a_group() -> None:
    topology = make({"name": "graph", "edges": [[0, 1], [0, 2], [1, 2]]})
    assert topology.group(peers_of(3), {}, 0, "d0001") == peers_of(3)


@pytest.mark.parametrize(
    ("edges", "problem"),
    [([[0, 3]], "not a worker"), ([["zoe", 0]], "not a worker"), ([[1, 1]], "itself"), ([[0, 1], [1, 0]], "twice")],
)
def test_edges_that_cannot_be(edges: list[object], problem: str) -> None:
    with pytest.raises(UserError, match=problem):
        make({"name": "graph", "edges": edges}).takes(peers_of(3), {}, 0, "d0000")


@pytest.mark.parametrize(
    "edges", [[], [[0]], [[0, 1, 2, 3]], [[0, True]], [[0, 1, 0]], [[0, 1, math.nan]], [[0, 1], [1, 2, 0.5]], 3]
)
def test_edges_of_the_wrong_form(edges: object) -> None:
    with pytest.raises(ValidationError):
        make({"name": "graph", "edges": edges})


def test_a_file_of_edges_is_settled_into_the_plan(tmp_path: Path) -> None:
    (tmp_path / "edges.txt").write_text("# a path\n0 1 0.25\n\nd0001 2 0.5  # the slow one\n")
    found = settled({"name": "graph", "file": "edges.txt"}, tmp_path, 3)
    assert found == {"name": "graph", "edges": [[0, 1, 0.25], ["d0001", 2, 0.5]]}
    for text, problem in [
        ("0 1 2 3\n", "not an edge"),
        ("a b x\n", "not an edge"),
        ("", "no edges"),
        ("0 1\n1 2 1\n", "none"),
    ]:
        (tmp_path / "edges.txt").write_text(text)
        with pytest.raises(UserError, match=problem) as caught:
            settled({"name": "graph", "file": "edges.txt"}, tmp_path, 3)
        assert caught.value.file == str(tmp_path / "edges.txt")
    with pytest.raises(UserError, match="cannot be read"):
        settled({"name": "graph", "file": "none.txt"}, tmp_path, 3)


def test_matrices_are_taken_as_they_stand(tmp_path: Path) -> None:
    """A directed period: its contraction is that of the product of its matrices."""
    shift = np.roll(np.eye(4), 1, axis=0)
    period = [0.5 * np.eye(4) + 0.5 * shift, 0.75 * np.eye(4) + 0.25 * shift @ shift]
    (tmp_path / "w.json").write_text(json.dumps([w.tolist() for w in period]))
    found = settled({"name": "matrices", "file": "w.json"}, tmp_path, 4)
    assert isinstance(found, dict)
    topology = make(found)
    assert topology.directed and not topology.fixed
    check(topology, peers_of(4), {})
    for w, expected in zip(matrices_of(topology, peers_of(4)), period, strict=True):
        np.testing.assert_array_equal(w, expected)
    exact = np.linalg.svd(period[1] @ period[0] - 0.25, compute_uv=False)[0]
    assert spectral(topology, peers_of(4), {}) == pytest.approx(exact, abs=EXACT)
    with pytest.raises(UserError, match="matrices of 4 rows"):
        topology.period(peers_of(3), {})


@pytest.mark.parametrize("text", ["[[[1, 0]]]", "[[1, 0], [0, 1]]", "{", "[]", '[[["a"]]]', "[[[NaN]]]"])
def test_files_that_hold_no_matrices(tmp_path: Path, text: str) -> None:
    (tmp_path / "w.json").write_text(text)
    with pytest.raises(UserError, match="square matrices"):
        settled({"name": "matrices", "file": "w.json"}, tmp_path, 2)


@pytest.mark.parametrize(("n", "degree"), [(1, 1), (2, 1), (5, 1), (8, 1), (9, 3), (16, 2)])
def test_random_matchings_are_sound_and_come_from_the_seed(n: int, degree: int) -> None:
    topology = make({"name": "random-matching", "degree": degree, "seed": 3, "period": 40})
    check(topology, peers_of(n), {})
    period = matrices_of(topology, peers_of(n))
    for w in period:
        assert_doubly_stochastic(w)
        assert (np.count_nonzero(w, axis=1) - 1).max() <= degree
        if degree == 1:
            assert np.count_nonzero(np.count_nonzero(w, axis=1) == 1) == n % 2
    assert n <= 2 or any((a != b).any() for a, b in pairwise(period))
    again = matrices_of(make({"name": "random-matching", "degree": degree, "seed": 3, "period": 40}), peers_of(n))
    assert all((a == b).all() for a, b in zip(period, again, strict=True))
    other = matrices_of(make({"name": "random-matching", "degree": degree, "seed": 4, "period": 40}), peers_of(n))
    assert n <= 2 or any((a != b).any() for a, b in zip(period, other, strict=True))


@pytest.mark.system
def test_random_matchings_shrink_the_squared_distance_as_they_should_on_average() -> None:
    """By (n - 2) / (2 (n - 1)): the mean of W'W over many draws is that times I on what sums to zero."""
    n = 8
    period = matrices_of(make({"name": "random-matching", "period": 4000}), peers_of(n))
    mean = sum(w.T @ w for w in period) / len(period)
    expected = (n - 2) / (2 * (n - 1)) * (np.eye(n) - 1 / n) + 1 / n
    np.testing.assert_allclose(mean, expected, atol=0.03)


def test_options_of_a_topology_that_has_none_are_refused() -> None:
    with pytest.raises(ValidationError):
        make({"name": "ring", "k": 2})
    assert type(make({"name": "ring"})) is type(make("ring"))
