"""The fused CPU kernels against the codecs' torch code, which is the reference."""

import math
import sys
import threading
import time
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from compress.test_codecs import NAMES, normal, rng
from shoal.compress import Packet, _fused, decode_into, encode_with_error, parse, rotated
from shoal.errors import Notice

pytestmark = pytest.mark.system

EXACT = ["int8/256", "int8/5", "int4/256", "int4/7", "int4/100000", "top-k/0.01", "top-k/0.3", "top-k/0.05/int8"]
ROTATED = ["rotated/8", "rotated/6", "rotated/4"]
SPECIAL = [0.0, -0.0, math.inf, -math.inf, math.nan, 1e-45, 3.4e38, -3.4e38]


@contextmanager
def kernels_from(numel):
    with mock.patch.object(_fused, "LEAST", numel), mock.patch.object(rotated, "LEAST_FUSED", numel):
        yield


def both(compute):
    """The results of `compute` by the kernels and by the reference."""
    with kernels_from(1):
        fused = compute()
    with kernels_from(math.inf):
        return fused, compute()


def assert_same(a, b):
    """Equal bits, except that NaN has many."""
    assert a.dtype == b.dtype and a.shape == b.shape
    if a.is_floating_point():
        assert torch.equal(a.isnan(), b.isnan())
        a, b = (t.masked_fill(t.isnan(), 0).contiguous().view(torch.uint8) for t in (a, b))
    assert torch.equal(a, b)


@st.composite
def vectors(draw, sizes=(1, 2, 3, 31, 33, 255, 256, 257, 511, 513, 1001, 4096, 20_001)):
    numel, seed = draw(st.sampled_from(sizes)), draw(st.integers(0, 999))
    x = normal((numel,), scale=10.0 ** draw(st.sampled_from([-44, -7, 0, 0, 30, 300])), seed=seed)
    kind = draw(st.sampled_from(["plain", "zeros", "ties", "half zeros"]))
    if kind == "zeros":
        x.zero_()
    elif kind == "ties":
        x = torch.randint(-14, 15, (numel,), generator=rng(seed)) / 2
    elif kind == "half zeros":
        x[: numel // 2] = 0
    for value in draw(st.lists(st.sampled_from(SPECIAL), max_size=3)):
        x[draw(st.integers(0, numel - 1))] = value
    return x


@pytest.mark.parametrize("name", EXACT)
@given(x=vectors(), dtype=st.sampled_from([torch.float32, torch.float32, torch.bfloat16, torch.float16]))
def test_packets_and_decoded_tensors_equal_the_reference(name, x, dtype):
    codec, x = parse(name), x.to(dtype)
    fused, plain = both(lambda: codec.encode(x))
    for ours, theirs in zip(fused.parts, plain.parts, strict=True):
        assert_same(ours, theirs)
    assert_same(*both(lambda: codec.decode(plain, x)))


@pytest.mark.parametrize("name", [*NAMES, "int4/7"])
@given(x=vectors(), seed=st.integers(0, 9))
def test_error_feedback_and_accumulation_equal_their_separate_steps(name, x, seed):
    codec, other = parse(name), normal(x.shape, seed=seed) * 0.1
    error, added, written = torch.empty_like(x), other.clone(), other.clone()
    with kernels_from(1 if name not in ROTATED else math.inf):
        packet = encode_with_error(codec, x, other, error, rng())
        decode_into(codec, packet, added, add=True)
        decode_into(codec, packet, written)
    with kernels_from(math.inf):
        expected = codec.encode(x + other, rng())
        decoded = codec.decode(expected, x)
    for ours, theirs in zip(packet.parts, expected.parts, strict=True):
        assert_same(ours, theirs)
    assert_same(error, x + other - decoded)
    assert_same(added, other + decoded)
    assert_same(written, decoded)


@pytest.mark.parametrize("name", ROTATED)
@given(x=vectors(sizes=(384, 768, 3840)), width=st.sampled_from([64, 192, 96]))
def test_rotated_packets_decode_exactly_and_encode_within_one_level(name, x, width):
    codec, x = parse(name), x.view(-1, width)
    fused, plain = both(lambda: codec.encode(x))
    for packet in (fused, plain):
        assert_same(*both(lambda packet=packet: codec.decode(packet, x)))
    finite = plain.parts[1].isfinite()
    assert torch.equal(fused.parts[1].isfinite(), finite)
    torch.testing.assert_close(fused.parts[1][finite], plain.parts[1][finite], rtol=1e-5, atol=1e-42)
    if width % 64 == 0:
        ours, theirs = (rotated._unpack_bits(p.parts[0], codec.bits).view(-1, 64).int() for p in (fused, plain))
        assert ((ours - theirs)[plain.parts[1] > 1e-37].abs() <= 1).all()  # subnormal scales have too few digits


@pytest.mark.parametrize(
    ("name", "kernel"),
    [("int8", "quantise"), ("int4", "dequantise"), ("top-k", "at_least"), ("rotated", "rotate_and_quantise")],
)
def test_large_tensors_use_the_kernels_by_default_and_small_ones_do_not(name, kernel):
    codec, module = parse(name), _fused._load()
    for numel, calls in ((1 << 12, 0), (1 << 19, 1)):
        x = normal((numel,))
        with mock.patch.object(module, kernel, wraps=getattr(module, kernel)) as spy:
            codec.decode(codec.encode(x), x)
        assert spy.call_count == calls


@pytest.mark.parametrize(
    ("name", "kernel", "used"), [("int4", "quantise", True), ("rotated", "rotate_and_quantise", False)]
)
def test_many_small_tensors_use_the_kernels_that_give_the_same_bits(name, kernel, used):
    codec, module, x = parse(name), _fused._load(), normal((_fused.LEAST // 2,))
    with mock.patch.object(module, kernel, wraps=getattr(module, kernel)) as spy:
        for _ in range(2 * _fused.CUMULATIVE_FACTOR):
            codec.encode(x)
    assert spy.call_count == used


@pytest.mark.parametrize(
    ("name", "numel", "part", "at", "value"),
    [
        ("int8", 1001, 0, 500, -128),
        ("int8", 1001, 1, 2, -1.0),
        ("int4", 1001, 0, 7, 0x80),
        ("int4", 1001, 0, 499, 0x08),
        ("int4", 1001, 0, 500, 0x00),
        ("int4", 1000, 0, 499, 0x08),
    ],
)
def test_a_malformed_packet_is_rejected_before_anything_is_added(name, numel, part, at, value):
    codec, total = parse(name), torch.ones(numel)
    parts = list(codec.encode(normal((numel,))).parts)
    parts[part][at] = value
    for least in (1, math.inf):
        with kernels_from(least), pytest.raises(ValueError, match=r"lowest level|negative scale"):
            decode_into(codec, Packet(tuple(parts)), total, add=True)
        with kernels_from(least), pytest.raises(ValueError, match="instead of"):
            decode_into(codec, Packet((parts[0][:-1], parts[1])), total, add=True)
    assert (total == 1).all()


def test_other_threads_run_while_a_kernel_does():
    """With an endless switch interval, the other thread runs only when the GIL is released voluntarily."""
    kernels, x = _fused._load(), normal((1 << 22,)).numpy()
    packet = parse("int8").encode(torch.from_numpy(x))
    arguments = (x, x[:0], x[:0], 256, 127, packet.parts[0].view(torch.uint8).numpy(), packet.parts[1].numpy())
    ticks, stop, usual = [], threading.Event(), sys.getswitchinterval()

    def tick():
        while not stop.is_set():
            ticks.append(time.sleep(1e-4))

    thread = threading.Thread(target=tick)
    sys.setswitchinterval(1000.0)
    try:
        thread.start()
        before = len(ticks)
        for _ in range(1000):
            kernels.quantise(*arguments)
            if len(ticks) > before:
                break
        assert len(ticks) > before
    finally:
        stop.set()
        sys.setswitchinterval(usual)
        thread.join()


def test_without_numba_the_reference_is_used_after_one_notice(monkeypatch):
    x = normal((1 << 17,))
    expected = parse("int4").encode(x)
    monkeypatch.delattr("shoal.compress._kernels")
    monkeypatch.setitem(sys.modules, "shoal.compress._kernels", None)
    monkeypatch.setattr(_fused, "_load", _fused.cache(_fused._load.__wrapped__))
    with pytest.warns(Notice, match="without Numba") as notices:
        packets = [parse("int4").encode(x) for _ in range(2)]
    assert len(notices) == 1 and torch.equal(packets[1].parts[0], expected.parts[0])


@pytest.mark.parametrize("numel", [_fused.LEAST - 1, _fused.LEAST])
def test_kernels_are_loaded_early_only_for_a_model_that_needs_them(numel, monkeypatch):
    load = mock.Mock(wraps=_fused._load)
    monkeypatch.setattr(_fused, "_load", load)
    _fused.load_kernels(numel)
    assert load.called == (numel == _fused.LEAST)
