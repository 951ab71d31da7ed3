"""`shoal probe --operators` on a card: by its own events, which wait for what was launched."""

from __future__ import annotations

import pytest
import torch

from shoal.analysis.probe.operators import profile_operators

pytestmark = pytest.mark.gpu


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_operators_are_timed_and_learned(card: str, dtype: str) -> None:
    device = torch.device(card)
    operators = ("linear", "scaled_dot_product_attention", "gelu")
    curves = profile_operators(device=device, dtype=dtype, seconds=12.0, points=24, operators=operators)
    assert [curve.operator for curve in curves] == list(operators)
    for curve in curves:
        assert (curve.kind, curve.dtype) == ("cuda", dtype) and curve.backward is not None
        assert curve.forward.error < 0.25 and curve.backward.error < 0.25
    linear = curves[0]
    # No product is faster than the card's largest: an event that did not wait would say so.
    for (rows, width, depth), seconds in zip(linear.sizes, linear.forward.seconds, strict=True):
        products = 2.0 * torch.tensor([rows, width, depth]).exp().prod().item()
        assert products / seconds < 1.5 * linear.flops_per_s
