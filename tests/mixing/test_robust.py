"""Robust means against their definitions in numpy, and what they promise."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch

from shoal.mixing._guard import centred_clipping, trimmed_mean
from soak import some

pytestmark = pytest.mark.system

SHAPES = [(3, 1), (5, 7), (10, 100)]


def vectors(n: int, numel: int, seed: int) -> np.ndarray:
    random = np.random.default_rng(seed)
    return random.normal(size=(n, numel)) * random.lognormal(sigma=2.0, size=(n, 1))


def tensors(x: np.ndarray) -> list[torch.Tensor]:
    return list(torch.from_numpy(x))


@pytest.mark.quick_cases("0.3-3-1")
@pytest.mark.each_value_once
@pytest.mark.parametrize(("n", "numel"), SHAPES)
@pytest.mark.parametrize("radius", [0.3, 2.0, 1e9])
def test_centred_clipping_matches_its_definition(n: int, numel: int, radius: float) -> None:
    """v + 1/n sum_i (x_i - v) min(1, tau / |x_i - v|): algorithm 2 of the paper, one iteration."""
    for seed in some(range(20), 2):
        x = vectors(n, numel, seed)
        centre = vectors(1, numel, seed + 100)[0]
        away = x - centre
        clipped = away * np.minimum(1.0, radius / np.linalg.norm(away, axis=1, keepdims=True))
        got = centred_clipping(tensors(x), [3.0] * n, torch.from_numpy(centre), radius)
        np.testing.assert_allclose(got.numpy(), centre + clipped.sum(0) / n, rtol=0, atol=1e-9)
        if radius == 1e9:
            np.testing.assert_allclose(got.numpy(), x.mean(0), rtol=0, atol=1e-9)


@pytest.mark.parametrize("size", [1.0, 1e3, 1e9])
def test_a_byzantine_vector_moves_a_clipped_mean_by_its_share_of_the_radius(size: float) -> None:
    x = vectors(5, 50, 1)
    lie = x.copy()
    lie[2] = size * np.ones(50)
    got = [centred_clipping(tensors(v), [1.0] * 5, torch.zeros(50, dtype=torch.float64), 2.0) for v in (x, lie)]
    assert float((got[0] - got[1]).norm()) <= 2 * 2.0 / 5


def test_the_default_radius_is_the_median_distance() -> None:
    x = np.diag([1.0, 2.0, 4.0, 100.0, 3.0])
    got = centred_clipping(tensors(x), [1.0] * 5, torch.zeros(5, dtype=torch.float64))
    np.testing.assert_allclose(got.numpy(), np.array([1.0, 2.0, 3.0, 3.0, 3.0]) / 5)


@pytest.mark.each_value_once
@pytest.mark.parametrize(("n", "numel"), SHAPES)
@pytest.mark.parametrize("share", [0.1, 0.2, 0.4])
def test_the_trimmed_mean_matches_its_definition(n: int, numel: int, share: float) -> None:
    for seed in some(range(20), 2):
        x = vectors(n, numel, seed)
        b = min(math.ceil(round(share * n, 6)), (n - 1) // 2)
        want = np.sort(x, axis=0)[b : n - b].mean(0)
        np.testing.assert_allclose(trimmed_mean(tensors(x), [0.25] * n, share).numpy(), want, rtol=0, atol=1e-9)


def test_a_trimmed_mean_weights_the_remaining_values() -> None:
    x = np.array([[1.0, 9.0], [2.0, 8.0], [3.0, 0.0], [1e9, 7.0], [-1e9, 7.5]])
    got = trimmed_mean(tensors(x), [1.0, 2.0, 3.0, 4.0, 5.0], 0.2)
    np.testing.assert_allclose(got.numpy(), [(1 + 4 + 9) / 6, (2 * 8 + 4 * 7 + 5 * 7.5) / 11])


def test_means_stay_in_the_honest_range_with_two_byzantine_vectors_of_ten() -> None:
    for seed in some(range(50), 3):
        x = vectors(10, 30, seed)
        honest = x[2:]
        got = trimmed_mean(tensors(x), [1.0] * 10, 0.2).numpy()
        assert (got >= honest.min(0)).all()
        assert (got <= honest.max(0)).all()
