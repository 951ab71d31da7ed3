"""The rounding and the lossless compression of a pool's adapter state."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from shoal.elastic.deflation import deflated, inflated
from shoal.elastic.stages.pool_compaction import rounded

FACTOR = "layers.0.v_proj.lora_A.default.weight"


def state(name: str = FACTOR) -> dict[str, Tensor]:
    weights, mean, root = torch.randn(3, 1 << 14, generator=torch.Generator().manual_seed(0))
    return {f"model/{name}": weights, f"optimizer.exp_avg/{name}": mean, f"optimizer.exp_avg_sq/{name}": root**2}


def test_rounding_is_close_and_idempotent() -> None:
    exact = state()
    once = rounded(exact, weights=True)
    twice = rounded(once, weights=True)
    for key, tolerance in zip(exact, (2**-8, 2**-2, 2**-3), strict=True):
        torch.testing.assert_close(once[key], exact[key], rtol=tolerance, atol=0.0)
        assert torch.equal(twice[key], once[key]) and not torch.equal(once[key], exact[key])
    assert rounded(exact, weights=False)[f"model/{FACTOR}"] is exact[f"model/{FACTOR}"]


def test_only_finite_float32_factors_are_rounded() -> None:
    others = state("score.weight") | {key: value.double() for key, value in state().items()}
    assert all(value is others[key] for key, value in rounded(others, weights=True).items())
    extremes = torch.tensor([torch.finfo().max, -torch.inf, torch.nan, 0.0])
    (result,) = rounded({f"model/{FACTOR}": extremes}, weights=True).values()
    torch.testing.assert_close(result, extremes, rtol=0.0, atol=0.0, equal_nan=True)


def test_rounded_state_shrinks_to_under_a_quarter() -> None:
    raws = [value.view(torch.uint8) for value in rounded(state(), weights=True).values()]
    assert sum(len(deflated(raw)) for raw in raws) < sum(map(len, raws)) / 4


@pytest.mark.parametrize("nbytes", [1, 4, 1001])
def test_compression_restores_any_bytes_and_refuses_damaged_ones(nbytes: int) -> None:
    raw = torch.randint(256, (nbytes,), generator=torch.Generator().manual_seed(0), dtype=torch.uint8)
    content = deflated(raw)
    assert torch.equal(inflated(content, nbytes), raw)
    for damaged, claimed in (
        (content[:-1], nbytes),
        (content ^ 1, nbytes),
        (content, nbytes + 4),
        (content, nbytes - 4),
    ):
        with pytest.raises(ValueError, match="compressed bytes"):
            inflated(damaged, claimed)
