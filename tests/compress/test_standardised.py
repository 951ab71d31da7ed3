"""The standardised codec: its allocation of bits, and activations like those of pretrained transformers."""

from __future__ import annotations

import heapq

import pytest
import torch
from torch import Tensor

from compress.test_rotated import normal, through
from shoal.compress import parse
from shoal.compress.standardised import MOST_BITS, PER_OCTAVE, _allocated


def activations(width: int, tokens: int = 100) -> Tensor:
    """Every eighth channel has a large mean, and the first token of each of two records has an outlier of 25,000."""
    x = normal(1, tokens, width)
    x[..., ::8] += 30
    x[:, [0, tokens // 2], 3] = 25_000
    return x


@pytest.mark.parametrize("planes", [0, 1, 37, 160, 40 * MOST_BITS - 1])
def test_each_plane_goes_to_the_group_with_the_largest_error(planes: int) -> None:
    codes = torch.randint(256, (40,), generator=torch.Generator().manual_seed(planes), dtype=torch.uint8)
    expected = [0] * len(codes)
    errors = sorted((-code, group) for group, code in enumerate(codes.tolist()))
    for _ in range(planes):
        error, group = heapq.heappop(errors)
        expected[group] += 1
        if expected[group] < MOST_BITS:
            heapq.heappush(errors, (error + PER_OCTAVE, group))
    assert _allocated(codes, planes).tolist() == expected


@pytest.mark.parametrize(("bits", "optimum"), [(2, 0.1188), (3, 0.03744), (4, 0.01154), (6, 0.00104)])
def test_normal_values_have_the_error_of_the_best_uniform_quantiser(bits: int, optimum: float) -> None:
    x = normal(1 << 15)
    assert float((through(f"standardised/{bits}", x) - x).square().mean()) == pytest.approx(optimum, rel=0.15)


@pytest.mark.parametrize("width", [40, 64, 100, 576])
def test_means_and_outlying_tokens_do_not_drown_the_signal(width: int) -> None:
    x = activations(width)
    errors = (through("standardised/4", x) - x).square().mean(-1)
    assert errors.mean() < 0.06 and errors.median() < 0.03  # of a signal whose variance is 1
    assert errors.median() < (through("rotated/4", x) - x).square().mean(-1).median() / 20
    assert parse("standardised/4").encode(x).nbytes < x.numel() * 4.2 / 8


def test_tokens_without_a_gradient_leave_their_bits_to_the_others() -> None:
    x = normal(128, 64)
    padded = torch.cat([x, torch.zeros_like(x)])
    errors = (through("standardised/3", padded) - padded).square()
    assert errors[:128].mean() < (through("standardised/3", x) - x).square().mean() / 4


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.float16])
def test_non_finite_tokens_stay_visible(dtype: torch.dtype) -> None:
    x = activations(64).to(dtype)
    assert through("standardised/4", x).isfinite().all()
    x[0, 7, 9] = torch.inf
    assert through("standardised/4", x).isnan().all()
