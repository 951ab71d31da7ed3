"""Every codec against what must hold for any of them: shapes, dtypes, bytes, bounds, and packets that make no sense."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Generator, Tensor

from shoal.compress import Codec, Packet, parse
from shoal.compress.fp16 import Fp16
from shoal.compress.int4 import Int4
from shoal.compress.int8 import Int8
from shoal.compress.low_rank import LowRank
from shoal.compress.none import Dense
from shoal.compress.random_k import RandomK
from shoal.compress.rotated import Rotated
from shoal.compress.sign import Sign
from shoal.compress.standardised import Standardised
from shoal.compress.top_k import TopK
from shoal.compress.zstd import Zstd
from shoal.systems.hitopkcomm.ms_top_k import MsTopK
from shoal.systems.sparse_loco.top_signs import TopSigns
from shoal.utils import registry

CLASSES: list[type[Codec]] = [
    Fp16,
    Int4,
    Int8,
    LowRank,
    MsTopK,
    Dense,
    RandomK,
    Rotated,
    Sign,
    Standardised,
    TopK,
    TopSigns,
    Zstd,
]
NAMES = [
    "none",
    "fp16",
    "int8/256",
    "int8/5",
    "int8/256/random",
    "int4/256",
    "int4/1",
    "int4/5/random",
    "top-k/0.01",
    "top-k/0.3",
    "top-k/0.3/fp16",
    "top-k/0.3/int8",
    "top-k/1.0/fp16",
    "ms-top-k/0.3/same/16",
    "random-k/0.1",
    "random-k/0.1/plain",
    "rotated/8",
    "rotated/6",
    "rotated/4",
    "sign",
    "standardised/4",
    "top-signs/64",
    "top-signs/3/16",
]
DTYPES = [torch.float64, torch.float32, torch.float16, torch.bfloat16]
SHAPES = [(), (0,), (0, 5), (1,), (1, 3), (3, 1), (2, 3, 4, 5), (257,), (2, 500)]


def rng(seed: int = 0) -> Generator:
    return Generator().manual_seed(seed)


def normal(shape: tuple[int, ...], dtype: torch.dtype = torch.float32, *, scale: float = 1.0, seed: int = 0) -> Tensor:
    x = torch.randn(shape, dtype=torch.float64, generator=rng(seed)) * scale
    return x.clamp(-torch.finfo(dtype).max, torch.finfo(dtype).max).to(dtype)


def through(name: str, x: Tensor) -> Tensor:
    codec = parse(name)
    return codec.decode(codec.encode(x, rng()), x)


def error(y: Tensor, x: Tensor) -> float:
    """‖y − x‖² / ‖x‖², each in units of the largest element, so that nothing overflows."""
    unit = float(x.abs().max().double())
    return float(((y.double() / unit - x.double() / unit) ** 2).sum() / ((x.double() / unit) ** 2).sum())


def same(a: Tensor, b: Tensor) -> bool:
    """Equal to the bit."""
    whole = {8: torch.int64, 4: torch.int32, 2: torch.int16, 1: torch.uint8}[a.element_size()]
    return a.dtype == b.dtype and a.shape == b.shape and torch.equal(a.view(whole), b.view(whole))


@st.composite
def tensors(draw: st.DrawFn) -> Tensor:
    """Finite, of any dtype, shape, strides and scale, with zeros and equals and outliers."""
    dtype = draw(st.sampled_from(DTYPES))
    shape = draw(st.sampled_from(SHAPES))
    exponent = draw(st.sampled_from([-320, -44, -7, 0, 4, 30, 300]))
    x = normal(shape, dtype, scale=10.0**exponent, seed=draw(st.integers(0, 99)))
    kind = draw(st.sampled_from(["plain", "zeros", "equal", "outlier", "some zeros"]))
    if x.numel():
        flat = x.view(-1)
        if kind == "zeros":
            flat.zero_()
        elif kind == "equal":
            flat.fill_(float(flat[0]))
        elif kind == "outlier":
            flat[-1] = torch.finfo(dtype).max
        elif kind == "some zeros":
            flat[::2] = 0
    layout = draw(st.sampled_from(["contiguous", "transposed", "strided", "expanded"]))
    if layout == "transposed":
        return x.transpose(0, -1) if x.dim() else x
    if layout == "strided":
        return torch.stack([x, x], dim=-1)[..., 0]
    return x[..., None].expand(*x.shape, 3) if layout == "expanded" else x


def test_the_registry_lists_the_codecs_each_with_a_line() -> None:
    entries = {entry.name: entry.summary for entry in registry.entries("compress")}
    assert (
        " ".join(sorted(entries))
        == "fp16 int4 int8 low-rank ms-top-k none random-k rotated sign standardised top-k top-signs zstd"
    )
    assert [registry.strategy("compress", name) for name in sorted(entries)] == CLASSES
    assert all(summary.endswith(".") and len(summary) < 120 for summary in entries.values())


@pytest.mark.system
@pytest.mark.parametrize("name", NAMES)
@given(x=tensors())
@settings(max_examples=30)
def test_what_arrives(name: str, x: Tensor) -> None:
    """Shape, dtype, exact bytes, no more than dense, no infinity out of finite numbers, zeros stay zeros, and the error
    that `contraction` promises; `x` is untouched and shares no memory with the packet."""
    codec, before = parse(name), x.clone()
    packet = codec.encode(x, rng())
    assert packet.nbytes == codec.nbytes(x.numel(), x.element_size()) <= x.numel() * x.element_size()
    assert all(part.is_contiguous() for part in packet.parts)
    y = codec.decode(packet, x)
    assert y.shape == x.shape and y.dtype == x.dtype and bool(y.isfinite().all())
    assert torch.equal(x, before)
    again = codec.encode(x, rng())
    assert all(same(a, b) for a, b in zip(packet.parts, again.parts, strict=True))
    for part in packet.parts:
        part.fill_(1)
    assert torch.equal(x, before) and same(codec.decode(again, x), y)
    if not bool(x.any()):
        assert not bool(y.any())
    elif "random" not in name and x.abs().max() > torch.finfo(x.dtype).smallest_normal / 1e-3:
        assert error(y, x) <= (1 - codec.contraction(x.numel())) * (1 + 1e-5) + torch.finfo(x.dtype).eps ** 2
    if codec.lossless or packet.nbytes == x.numel() * x.element_size():
        assert same(y.contiguous(), x.contiguous())


@pytest.mark.system
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
@given(
    numel=st.integers(1, 700), where=st.integers(0, 699), dtype=st.sampled_from(DTYPES), scale=st.sampled_from([0, 1])
)
@settings(max_examples=6)
def test_what_is_not_finite_stays_visible(
    name: str, bad: float, numel: int, where: int, dtype: torch.dtype, scale: int
) -> None:
    x = normal((numel,), dtype) * scale
    x[where % numel] = bad
    assert not bool(through(name, x).isfinite().all())


@pytest.mark.parametrize(
    "name",
    [
        name
        for name in NAMES
        if not name.startswith(("random-k", "rotated", "standardised", "top-k/0.", "ms-top-k", "top-signs"))
    ],
)
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("value", [3.25, -3.25, 0.0, 2.0**-14])
def test_tensors_of_one_value_are_exact(name: str, dtype: torch.dtype, value: float) -> None:
    """No 0/0, and no scale based on the deviation from the mean."""
    x = torch.full((300,), value, dtype=dtype)
    assert torch.equal(through(name, x), x)


@pytest.mark.parametrize("name", ["int8/256", "int4/256"])
def test_an_outlier_drowns_its_own_block_only(name: str) -> None:
    x = normal((1024,))
    calm = through(name, x)
    x[300] = 1e30
    y = through(name, x)
    assert float(y[300]) == float(x[300]) and bool(y.isfinite().all())
    assert torch.equal(y[:256], calm[:256]) and torch.equal(y[512:], calm[512:])


@pytest.mark.parametrize("name", ["int8/256", "int4/256"])
def test_a_nan_spoils_its_own_block_only(name: str) -> None:
    x = normal((1024,))
    x[300] = math.nan
    finite = through(name, x).isfinite().view(4, 256)
    assert finite.all(1).tolist() == [True, False, True, True]
    assert not bool(finite[1].any())


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("size", [1e5, 7e4, 1e-8])
def test_large_and_small_gradients_survive_and_eight_peers_can_be_summed(name: str, size: float) -> None:
    """A plain cast to half precision would overflow the first and flush the last to zero."""
    x = torch.where(torch.arange(512) % 2 == 0, size, -size / 3)
    y = through(name, x)
    got = y[y != 0] / size
    assert bool(got.isfinite().all()) and bool((got.abs() > 0.1).all())
    assert bool(torch.stack([y] * 8).sum(0).isfinite().all())


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("shape", [(), (1,), (0,), (0, 5)])
def test_tiny_tensors_go_uncompressed_unless_that_saves_bytes(
    name: str, dtype: torch.dtype, shape: tuple[int, ...]
) -> None:
    """A single number is sent dense, except by codecs that need fewer bytes than one float64."""
    x = normal(shape, dtype)
    packet = parse(name).encode(x, rng())
    assert packet.nbytes <= x.numel() * dtype.itemsize
    if not (
        dtype == torch.float64 and x.numel() and name in ("fp16", "top-k/0.01/fp16", "top-k/0.3/fp16", "top-k/1.0/fp16")
    ):
        assert len(packet.parts) == 1 and same(through(name, x), x)


@pytest.mark.system
@pytest.mark.parametrize("name", NAMES)
@given(data=st.data())
@settings(max_examples=12)
def test_parts_that_do_not_fit_are_refused(name: str, data: st.DataObject) -> None:
    """Too few or many parts, another dtype, size or dimension: packets come from peers."""
    codec, x = parse(name), normal((data.draw(st.sampled_from([1, 40, 300])),), data.draw(st.sampled_from(DTYPES)))
    parts = list(codec.encode(x, rng()).parts)
    i = data.draw(st.integers(0, len(parts) - 1))
    other = next(dtype for dtype in (torch.int16, torch.bool) if dtype != parts[i].dtype)
    wrong: dict[str, list[Tensor]] = {
        "missing": parts[:i] + parts[i + 1 :],
        "more": [*parts, torch.zeros(1)],
        "nothing": [],
        "dtype": [*parts[:i], parts[i].to(other), *parts[i + 1 :]],
        "longer": [*parts[:i], torch.cat([parts[i], parts[i][:1]]), *parts[i + 1 :]],
        "shorter": [*parts[:i], parts[i][1:], *parts[i + 1 :]],
        "matrix": [*parts[:i], parts[i][None], *parts[i + 1 :]],
    }
    with pytest.raises(ValueError, match=r"^a packet of .* instead of "):
        codec.decode(Packet(tuple(wrong[data.draw(st.sampled_from(sorted(wrong)))])), x)


def test_the_message_says_what_came_and_what_was_expected() -> None:
    with pytest.raises(ValueError, match=r"^a packet of 3 int8 instead of 40 int8 \+ 1 float32$"):
        parse("int8/256").decode(Packet((torch.zeros(3, dtype=torch.int8),)), torch.zeros(40))
    with pytest.raises(ValueError, match=r"^a packet of nothing instead of 2 float32$"):
        parse("none").decode(Packet(()), torch.zeros(2))


def _edited(name: str, part: int, at: int, value: float, numel: int = 40) -> tuple[Codec, Packet, Tensor]:
    codec, x = parse(name), normal((numel,))
    packet = codec.encode(x, rng())
    packet.parts[part][at] = value
    return codec, packet, x


@pytest.mark.parametrize(
    ("name", "part", "at", "value", "why"),
    [
        ("int8/256", 0, 7, -128, "below the lowest level"),
        ("int8/256", 1, 0, -1.0, "negative scale"),
        ("int4/256", 0, 7, 0x70, "below the lowest level"),
        ("int4/256", 0, 7, 0x07, "below the lowest level"),
        ("int4/256", 1, 0, -1.0, "negative scale"),
        ("sign", 1, 0, -1.0, "negative scale"),
        ("fp16", 1, 0, 30000, "exponent"),
        ("fp16", 1, 0, -30000, "exponent"),
        ("fp16", 1, 0, 15 - 129, "exponent"),
        ("fp16", 1, 0, 15 + 149, "exponent"),
        ("top-k/0.1", 1, 3, 40, "ascending"),
        ("top-k/0.1", 1, 0, 39, "ascending"),
        ("top-k/0.1/fp16", 1, 0, 30000, "exponent"),
        ("top-k/0.1/fp16", 2, 3, 255, "ascending"),
        ("top-k/0.5", 1, 0, 255, "bits that mark"),
        ("top-k/0.5/int8", 2, 4, 0, "bits that mark"),
        ("random-k/0.1", 1, 0, -1, "seed"),
        ("random-k/0.1", 1, 0, 1 << 62, "seed"),
    ],
)
def test_parts_that_fit_but_make_no_sense_are_refused(name: str, part: int, at: int, value: float, why: str) -> None:
    codec, packet, x = _edited(name, part, at, value)
    with pytest.raises(ValueError, match=why):
        codec.decode(packet, x)


@pytest.mark.system  # a tensor of this size compiles the kernels
def test_an_index_twice_or_below_zero_is_refused() -> None:
    codec, x = parse("top-k/0.00003"), normal((100_000,))
    values, index = codec.encode(x).parts
    assert index.dtype == torch.int32 and index.numel() == 3
    for wrong in ([-1, 5, 9], [5, 5, 9], [9, 5, 50], [5, 9, 100_000]):
        with pytest.raises(ValueError, match="ascending"):
            codec.decode(Packet((values, torch.tensor(wrong, dtype=torch.int32))), x)


@pytest.mark.parametrize("dtype", [torch.int64, torch.bool, torch.complex64])
def test_only_floating_point_is_encoded_with_loss(dtype: torch.dtype) -> None:
    with pytest.raises(ValueError, match="floating-point"):
        parse("int8/256").encode(torch.zeros(5, dtype=dtype))


def test_gradients_do_not_flow_through_a_packet() -> None:
    x = normal((300,)).requires_grad_()
    for name in NAMES:
        codec = parse(name)
        packet = codec.encode(x, rng())
        assert not any(part.requires_grad for part in packet.parts) and not codec.decode(packet, x).requires_grad
