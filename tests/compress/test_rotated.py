"""The rotated codec: its definition, and activations with the massive outliers of pretrained transformers."""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor

from shoal.compress import Packet, parse
from shoal.compress.rotated import _rotation

WIDTHS = [64, 65, 100, 127, 128, 576, 600]


def normal(*shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


def through(name: str, x: Tensor) -> Tensor:
    codec = parse(name)
    return codec.decode(codec.encode(x), x)


def with_outliers(width: int) -> Tensor:
    """Every token has a channel of about 60 in each 64, and the first token has two of 25,000."""
    x = normal(2, 40, width) * 2
    x[..., 7::64] += 60
    x[:, 0, [3, width - 1]] = 25_000
    return x


@pytest.mark.parametrize("size", [64, 65, 100, 127])
def test_the_rotation_is_orthonormal_and_spreads_every_channel(size: int) -> None:
    matrix = _rotation(size, torch.float64, torch.device("cpu"))
    assert torch.equal(matrix @ matrix.T, torch.eye(size, dtype=torch.float64))
    assert matrix.abs().max() == 1 / 8 if size == 64 else matrix.abs().max() < 0.6


@pytest.mark.parametrize("bits", [8, 6, 4])
def test_it_equals_rounding_each_rotated_group(bits: int) -> None:
    x, levels = normal(3, 5, 128).double(), 2 ** (bits - 1) - 1
    matrix, expected = _rotation(64, torch.float64, torch.device("cpu")), []
    for group in x.view(-1, 64):
        turned = group @ matrix
        step = turned.abs().max() / levels
        expected.append((turned / step).round() * step @ matrix.T)
    torch.testing.assert_close(through(f"rotated/{bits}", x), torch.cat(expected).view_as(x))


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize("width", [7, *WIDTHS])
@pytest.mark.parametrize(("bits", "error"), [(8, 0.009), (6, 0.03), (4, 0.13)])
def test_size_and_error_at_any_width(bits: int, error: float, width: int, dtype: torch.dtype) -> None:
    x, codec = normal(3, 41, width).to(dtype), parse(f"rotated/{bits}")
    packet = codec.encode(x)
    scales = x.numel() // 64 * (8 if dtype == torch.float64 else 4)
    assert packet.nbytes == codec.nbytes(x.numel(), dtype.itemsize) == math.ceil(x.numel() / 4) * bits // 2 + scales
    y = codec.decode(packet, x)
    assert y.dtype == dtype and (y.double() - x.double()).norm() < error * x.double().norm()


@pytest.mark.parametrize("width", WIDTHS)
def test_a_token_is_unaffected_by_the_others(width: int) -> None:
    x = with_outliers(width)
    calm = x.clone()
    calm[:, 0] = 1.0
    assert torch.equal(through("rotated/4", x)[:, 1:], through("rotated/4", calm)[:, 1:])
    x[0, 0, 0] = math.inf
    assert through("rotated/4", x).isfinite().all(-1).view(-1).tolist() == [False] + [True] * 79


@pytest.mark.parametrize(("bits", "plain"), [(8, "int8/64"), (4, "int4/64")])
def test_outliers_cost_far_less_than_without_the_rotation(bits: int, plain: str) -> None:
    """At equal bytes."""
    x = with_outliers(576)
    rotated, unrotated = ((through(name, x) - x)[:, 1:].square().sum() for name in (f"rotated/{bits}", plain))
    assert rotated < unrotated / 6
    assert through(f"rotated/{bits}", x)[:, 0, 3].tolist() == pytest.approx([25_000] * 2, rel=0.01)


def test_autocast_changes_nothing() -> None:
    x = with_outliers(100)
    with torch.autocast("cpu", torch.bfloat16):
        inside = through("rotated/8", x)
    assert torch.equal(inside, through("rotated/8", x))


def test_it_never_reads_a_value_on_another_device() -> None:
    """Reading one would make the host wait for a GPU; the meta device has none to read."""
    x = torch.empty(2, 5, 100, device="meta")
    assert through("rotated/6", x).shape == x.shape


@pytest.mark.parametrize(("part", "value", "why"), [(0, 255, "highest level"), (1, -1, "negative scale")])
@pytest.mark.parametrize("bits", [8, 6, 4])
def test_impossible_packets_are_refused(bits: int, part: int, value: int, why: str) -> None:
    codec, x = parse(f"rotated/{bits}"), normal(2, 64)
    parts = codec.encode(x).parts
    parts[part][0] = value
    with pytest.raises(ValueError, match=why):
        codec.decode(Packet(parts), x)
