"""Error feedback: nothing is lost, only late; the residual is a tensor of its own that checkpoints keep."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Generator, Tensor

from shoal.compress import Stream, parse
from shoal.errors import UserError

WITH_CONTRACTION = ["none", "fp16", "int8/16", "int4/16", "top-k/0.1", "top-k/0.1/fp16", "random-k/0.1/plain", "sign"]


def held(stream: Stream) -> Tensor:
    assert stream.residual is not None
    return stream.residual


def test_the_mass_is_conserved_exactly() -> None:
    """The same gradient 40 times, one element per message. Ties go to the lowest index."""
    g = torch.tensor([-5, 1, 0.5, 0.1], dtype=torch.float64)
    codec = parse("top-k/0.25")
    stream, sent, without = Stream(codec), torch.zeros(4, dtype=torch.float64), torch.zeros(4, dtype=torch.float64)
    for _ in range(40):
        packet = stream.encode(g)
        assert packet.nbytes == 9
        sent += codec.decode(packet, g)
        without += codec.decode(codec.encode(g), g)
    assert sent.tolist() == [-200, 37, 16.5, 0]
    assert held(stream).tolist() == pytest.approx([0, 3, 3.5, 4])
    assert (sent + held(stream)).tolist() == pytest.approx([-200, 40, 20, 4], rel=1e-15)
    assert without.tolist() == [-200, 0, 0, 0]


@pytest.mark.parametrize("name", WITH_CONTRACTION)
@given(
    seed=st.integers(0, 99),
    steps=st.integers(1, 12),
    dtype=st.sampled_from([torch.float64, torch.float32, torch.float16, torch.bfloat16]),
    shape=st.sampled_from([(), (0,), (3, 1), (8, 20)]),
)
@settings(max_examples=10)
def test_the_errors_telescope(name: str, seed: int, steps: int, dtype: torch.dtype, shape: tuple[int, ...]) -> None:
    """All that was decoded, plus the residual, is all that was to be sent: to rounding, in 16-bit tensors too."""
    generator = Generator().manual_seed(seed)
    stream, codec = Stream(parse(name)), parse(name)
    wanted, decoded = torch.zeros(shape, dtype=torch.float64), torch.zeros(shape, dtype=torch.float64)
    for _ in range(steps):
        x = torch.randn(shape, dtype=torch.float64, generator=generator).to(dtype)
        wanted += x
        decoded += codec.decode(stream.encode(x, generator), x)
    residual = held(stream)
    assert residual.shape == shape
    assert residual.dtype == (torch.float64 if dtype == torch.float64 else torch.float32)
    eps = torch.finfo(residual.dtype).eps
    assert bool(((decoded + residual - wanted).abs() <= 100 * steps * eps).all())
    if name == "none" and dtype != torch.bfloat16 and dtype != torch.float16:
        assert not bool(residual.any())


@pytest.mark.system
@pytest.mark.parametrize("name", ["top-k/0.1", "random-k/0.1/plain", "sign", "int4/16"])
def test_the_residual_stays_bounded(name: str) -> None:
    """‖e‖ ≤ 2/δ · max‖x‖ in the mean; without contraction it would grow for ever."""
    generator, codec = Generator().manual_seed(1), parse(name)
    stream, longest = Stream(codec), 0.0
    for _ in range(400):
        stream.encode(torch.randn(60, generator=generator), generator)
        longest = max(longest, float(held(stream).norm()))
    assert longest <= 2 / codec.contraction(60) * math.sqrt(60) * 2


def test_a_stream_goes_on_from_the_residual_of_a_checkpoint() -> None:
    codec, first = parse("top-k/0.1"), torch.randn(50, generator=Generator().manual_seed(2))
    stream = Stream(codec)
    stream.encode(first)
    saved = held(stream).clone()
    resumed = Stream(codec)
    resumed.residual = saved
    expected = stream.encode(first).parts
    assert all(torch.equal(a, b) for a, b in zip(resumed.encode(first).parts, expected, strict=True))
    assert torch.equal(held(resumed), held(stream))
    saved.zero_()
    assert bool(held(resumed).any())


def test_messages_and_residual_share_no_memory_and_the_tensor_is_untouched() -> None:
    x = torch.ones(8)
    stream = Stream(parse("none"))
    packet = stream.encode(x)
    packet.parts[0].zero_()
    assert x.tolist() == [1.0] * 8 and not bool(held(stream).any())


def test_a_change_of_shape_drops_the_residual() -> None:
    stream = Stream(parse("top-k/0.1"))
    x = torch.randn(6, 10, generator=Generator().manual_seed(3))
    stream.encode(x)
    fresh = Stream(parse("top-k/0.1"))
    parts = stream.encode(x[:4]).parts
    assert all(torch.equal(a, b) for a, b in zip(parts, fresh.encode(x[:4]).parts, strict=True))
    assert held(stream).shape == (4, 10)


@pytest.mark.parametrize("name", ["fp16", "top-k/0.1", "int8/16", "sign"])
@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_message_that_is_not_finite_is_seen_by_the_receiver_and_forgotten_by_the_sender(
    name: str, bad: float
) -> None:
    codec, x = parse(name), torch.randn(50, generator=Generator().manual_seed(4))
    stream = Stream(codec)
    stream.encode(x)
    before = held(stream).clone()
    spoilt = x.clone()
    spoilt[7] = bad
    assert not bool(codec.decode(stream.encode(spoilt), x).isfinite().all())
    assert torch.equal(held(stream), before)
    assert bool(codec.decode(stream.encode(x), x).isfinite().all())


def test_a_codec_whose_error_would_grow_is_refused() -> None:
    x, generator = torch.randn(100), Generator().manual_seed(5)
    with pytest.raises(UserError, match='write scale = "plain"'):
        Stream(parse("random-k/0.1")).encode(x, generator)
    Stream(parse("random-k/0.8")).encode(x, generator)  # its variance is below ‖x‖²
