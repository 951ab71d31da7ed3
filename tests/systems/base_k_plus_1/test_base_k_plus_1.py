"""The Base-(k+1) graph: exact after its period for every number of workers, with at most k partners, and as short as
published."""

from __future__ import annotations

import math

import numpy as np
import pytest

from shoal.systems.base_k_plus_1.base_k_plus_1 import BaseKPlus1, Options, hyper_hypercube, simple_base
from shoal.topology import check, spectral
from soak import some
from topology.building import EXACT, assert_doubly_stochastic, matrices_of, peers_of, product

KS = (1, 2, 3, 4)


def make(k: int) -> BaseKPlus1:
    return BaseKPlus1(Options(k=k))


@pytest.mark.system
@pytest.mark.parametrize("k", KS)
def test_a_period_is_the_exact_mean_for_every_number_of_workers(k: int) -> None:
    for n in [*range(2, 17), *some(range(17, 41), 4)]:
        period = matrices_of(make(k), peers_of(n))
        for w in period:
            assert_doubly_stochastic(w)
            assert (np.count_nonzero(w, axis=1) - 1).max() <= k
        np.testing.assert_allclose(product(period), np.full((n, n), 1 / n), atol=EXACT)
        assert spectral(make(k), peers_of(n), {}) < EXACT


@pytest.mark.parametrize("k", KS)
def test_no_step_is_for_nothing(k: int) -> None:
    """One step less is not exact."""
    for n in range(2, 41):
        period = matrices_of(make(k), peers_of(n))
        assert np.abs(product([np.eye(n), *period[:-1]]) - 1 / n).max() > 1e-3


@pytest.mark.system
@pytest.mark.parametrize("k", [*KS, 7])
def test_periods_are_as_published(k: int) -> None:
    """Theorem 1 of the paper: at most 2 log_{k+1}(n) + 2; powers of k + 1 take log_{k+1}(n), as a hypercube does."""
    for n in [*range(2, 101), 257, 1000]:
        assert make(k).period(peers_of(n), {}) <= 2 * math.log(n, k + 1) + 2 + 1e-9
        assert make(k).period(peers_of(n), {}) <= max(1, len(simple_base(tuple(range(n)), k)))
    for p in range(1, 5):
        assert make(k).period(peers_of((k + 1) ** p), {}) == p


def test_periods_worked_out_by_hand() -> None:
    """n = 3 = 2 + 1 and n = 5 = 4 + 1 by the simple graph; n = 6 = 2 parts of 3; n = 7 = 4 + 2 + 1."""
    assert [make(1).period(peers_of(n), {}) for n in (1, 2, 3, 4, 5, 6, 7, 8)] == [1, 1, 3, 2, 5, 4, 5, 3]
    assert [make(2).period(peers_of(n), {}) for n in (2, 3, 5, 6, 7, 9)] == [1, 1, 3, 2, 4, 2]
    assert len(simple_base(tuple(range(6)), 1)) == 5
    assert [make(n - 1).period(peers_of(n), {}) for n in range(2, 9)] == [1] * 7  # all at once


@pytest.mark.parametrize(("n", "k", "length"), [(1, 1, 0), (12, 2, 3), (12, 3, 2), (16, 3, 2), (36, 5, 2), (60, 4, 3)])
def test_hyper_hypercubes_have_the_fewest_factors(n: int, k: int, length: int) -> None:
    assert len(hyper_hypercube(tuple(range(n)), k)) == length


def test_it_is_sound_and_in_groups_where_it_is_a_partition() -> None:
    for n, k in [(1, 1), (2, 1), (5, 1), (6, 1), (7, 2), (9, 2), (22, 3)]:
        check(make(k), peers_of(n), {})
    assert make(2).group(peers_of(9), {}, 1, "d0004") == ("d0001", "d0004", "d0007")
    assert make(1).group(peers_of(5), {}, 2, "d0001") is None
