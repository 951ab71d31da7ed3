"""Codecs on a GPU against the same on a CPU: the packets are equal as far as sums in another order let them be."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from compress.test_codecs import NAMES, normal, rng
from shoal.compress import parse

pytestmark = pytest.mark.gpu

ROUNDED = {"sign", "low-rank/4"}
"""They sum over many elements, or factor a matrix."""


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("name", [*NAMES, "low-rank/4"])
def test_a_codec_does_the_same(device: str, name: str, dtype: torch.dtype) -> None:
    codec, x = parse(name), normal((3, 70_001), dtype)
    here, there = codec.encode(x, rng()), codec.encode(x.to(device), rng())
    assert {part.device.type for part in there.parts} == {torch.device(device).type}
    found = codec.decode(there, x.to(device))
    if name.endswith("random") or name.startswith(("rotated", "standardised")):  # other draws, or other rounding
        assert error(found.cpu(), x) < 2 * error(codec.decode(here, x), x)
        return
    if name not in ROUNDED:
        assert all(torch.equal(a, b.cpu()) for a, b in zip(here.parts, there.parts, strict=True))
    torch.testing.assert_close(found.cpu(), codec.decode(here, x), rtol=2e-2, atol=2e-2)


@pytest.mark.parametrize("name", [*NAMES, "low-rank/4"])
def test_nobody_waits(card: str, name: str) -> None:
    """torch raises where the host would wait for the device."""
    codec, x = parse(name), normal((70_001,)).to(card)
    codec.decode(codec.encode(x, rng()), x)  # libraries are loaded
    torch.cuda.set_sync_debug_mode("error")
    try:
        codec.decode(codec.encode(x, rng()), x)
    finally:
        torch.cuda.set_sync_debug_mode("default")


def error(found: Tensor, x: Tensor) -> float:
    return float((found.double() - x.double()).norm())
