"""Each codec against a plain reference of its own: the bytes on the wire, and what is promised of its error."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Generator, Tensor

from shoal.compress import parse
from shoal.compress.random_k import draw
from shoal.compress.top_k import TopK, largest
from shoal.systems.sparse_loco.top_signs import _from_12_bits as from_12_bits
from shoal.systems.sparse_loco.top_signs import _in_12_bits as in_12_bits

WORD = (1 << 64) - 1
CPU = torch.device("cpu")


def rng(seed: int = 0) -> Generator:
    return Generator().manual_seed(seed)


def vector(numel: int, seed: int = 0, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.randn(numel, dtype=torch.float64, generator=rng(seed)).to(dtype)


def kept(ratio: float, numel: int) -> int:
    return min(numel, max(1, round(ratio * numel)))


@pytest.mark.parametrize("numel", [0, 1, 2, 7, 8, 9, 256, 257, 1000, 65_536, 65_537])
@pytest.mark.parametrize("item", [2, 4, 8])
def test_bytes_by_formula(numel: int, item: int) -> None:
    """Written out here a second time: 4 or 8 bytes a scale, 1, 2 or 4 an index, 8 a seed, 2 an exponent."""
    scale, index, dense = max(4, item), 1 if numel <= 256 else 2 if numel <= 65_536 else 4, numel * item
    k, half = kept(0.05, numel), kept(0.5, numel)

    def places(k: int) -> int:
        return 0 if k == numel else min(k * index, math.ceil(numel / 8))

    chunk = min(100, numel)
    chunks, five = math.ceil(numel / chunk) if numel else 0, min(5, numel)
    signs = 3 * math.ceil(chunks * five / 2) + math.ceil(chunks * five * 2 / 8) + 2 * scale * chunks
    formulas = {
        "none": dense,
        "fp16": 2 * numel + 2,
        "int8/256": numel + scale * math.ceil(numel / 256),
        "int8/7": numel + scale * math.ceil(numel / 7),
        "int4/256": math.ceil(numel / 2) + scale * math.ceil(numel / 256),
        "int4/256/random": math.ceil(numel / 2) + scale * math.ceil(numel / 256),
        "sign": math.ceil(numel / 8) + scale,
        "top-k/0.05": k * item + places(k),
        "top-k/0.5": half * item + places(half),
        "top-k/0.05/fp16": min(k * item, 2 * k + 2) + places(k),
        "top-k/0.5/int8": min(half * item, half + scale * math.ceil(half / 256)) + places(half),
        "top-k/1.0/int8": min(numel * item, numel + scale * math.ceil(numel / 256)),
        "top-signs/5/100": signs,
        "random-k/0.05": k * item + 8,
        "random-k/0.05/plain": k * item + 8,
    }
    assert {name: parse(name).nbytes(numel, item) for name in formulas} == {
        name: min(dense, nbytes) for name, nbytes in formulas.items()
    }
    assert parse("sign").nbytes(10, 1) == 10


# --- fp16 ---


@given(exponent=st.integers(-140, 120), seed=st.integers(0, 50), dtype=st.sampled_from([torch.float32, torch.float64]))
def test_fp16_equals_half_precision_of_the_scaled_numbers(exponent: int, seed: int, dtype: torch.dtype) -> None:
    x = vector(100, seed, dtype) * 2.0**exponent
    half, e = parse("fp16").encode(x).parts
    top = max(abs(v) for v in x.tolist())
    assert 2.0**14 <= math.ldexp(top, int(e)) < 2.0**15
    reference = np.array([math.ldexp(v, int(e)) for v in x.tolist()]).astype(np.float16)
    assert half.tolist() == reference.tolist()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_fp16_saturates_at_the_end_of_the_range_and_leaves_infinities_where_they_are(dtype: torch.dtype) -> None:
    codec, top = parse("fp16"), torch.finfo(dtype).max
    x = torch.tensor([top, -top, 1.0, 0.0] * 5, dtype=dtype)
    assert codec.decode(codec.encode(x), x).tolist() == [top, -top, 0.0, 0.0] * 5
    x[4:6] = torch.tensor([math.inf, -math.inf])
    x[7] = math.nan
    y = codec.decode(codec.encode(x), x)
    assert y[:6].tolist() == [top, -top, 0.0, 0.0, math.inf, -math.inf]
    assert y.isnan().nonzero().tolist() == [[7]]
    assert y[8:].tolist() == [top, -top, 0.0, 0.0] * 3


def test_fp16_keeps_eleven_bits_next_to_an_infinity() -> None:
    x = vector(64) * 1e-8
    x[5] = math.inf
    y = parse("fp16").decode(parse("fp16").encode(x), x)
    rest = torch.arange(64) != 5
    assert float(y[5]) == math.inf
    assert bool(((y - x)[rest].abs() <= 2.0**-11 * x[rest].abs() + 1e-8 * 2.0**-37).all())


# --- int8, int4 ---


def quantised(values: list[float], block: int, levels: int) -> tuple[list[int], list[float]]:
    """Block by block, element by element."""
    q, scales = [], []
    for start in range(0, len(values), block):
        part = values[start : start + block]
        scales.append(max(abs(v) for v in part))
        q += [round(v / scales[-1] * levels) if scales[-1] else 0 for v in part]
    return q, scales


@given(numel=st.integers(20, 200), block=st.integers(1, 300), seed=st.integers(0, 9), zero=st.booleans())
def test_int8_and_int4_by_hand(numel: int, block: int, seed: int, zero: bool) -> None:
    """Float64 values, so that the reference's arithmetic is the same; `block` may be larger than the tensor."""
    x = vector(numel, seed, torch.float64)
    if zero:
        x[: min(block, numel)] = 0
    if parse(f"int8/{block}").nbytes(numel, 8) < 8 * numel:
        q, scale = parse(f"int8/{block}").encode(x).parts
        assert (q.tolist(), scale.tolist()) == quantised(x.tolist(), block, 127)
    if parse(f"int4/{block}").nbytes(numel, 8) < 8 * numel:
        pairs, scale = parse(f"int4/{block}").encode(x).parts
        nibbles = [byte % 16 for byte in pairs.tolist()] + [byte // 16 for byte in pairs.tolist()]
        assert ([n - 8 for n in nibbles[:numel]], scale.tolist()) == quantised(x.tolist(), block, 7)
        assert nibbles[numel:] == [0] * (numel % 2)


@pytest.mark.parametrize(("name", "levels"), [("int8/256", 127), ("int4/256", 7)])
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_int8_and_int4_err_by_half_a_level_at_most(name: str, levels: int, dtype: torch.dtype) -> None:
    x, codec = vector(2560, 3, dtype), parse(name)
    off = (codec.decode(codec.encode(x), x).double() - x.double()).view(10, 256).abs().amax(1)
    largest_of = x.double().view(10, 256).abs().amax(1)
    assert bool((off <= largest_of * (1 / (2 * levels) + 2 * torch.finfo(dtype).eps)).all())


@pytest.mark.parametrize(("name", "levels"), [("int8/256", 127), ("int4/256", 7)])
def test_the_contraction_of_blocks_cannot_be_improved(name: str, levels: int) -> None:
    """The worst block: its largest element, and all others just below half a level."""
    x = torch.full((256,), (1 - 1e-9) / (2 * levels), dtype=torch.float64)
    x[17] = 1
    codec = parse(name)
    y = codec.decode(codec.encode(x), x)
    assert float(((y - x) ** 2).sum() / (x**2).sum()) == pytest.approx(1 - codec.contraction(256), rel=1e-6)


@pytest.mark.system
@pytest.mark.parametrize(("name", "levels"), [("int8", 127), ("int4", 7)])
def test_random_rounding_is_unbiased_and_has_the_variance_that_it_says(name: str, levels: int) -> None:
    """Over 2000 packets: every element's mean within 5 standard errors, and variances of f (1 - f) a²/levels²."""
    x, generator, draws = vector(64, 4, torch.float64), rng(8), 2000
    codec, step = parse(f"{name}/64/random"), float(x.abs().max()) / levels
    got = torch.stack([codec.decode(codec.encode(x, generator), x) for _ in range(draws)])
    f = torch.tensor([v / step - math.floor(v / step) for v in x.tolist()], dtype=torch.float64)
    variance = f * (1 - f) * step**2
    assert codec.unbiased and not parse(name).unbiased
    assert bool(((got.mean(0) - x).abs() <= 5 * (variance / draws).sqrt() + 1e-12).all())
    assert float(((got - x) ** 2).sum(1).mean()) == pytest.approx(float(variance.sum()), rel=0.03)
    assert bool(((got - x).abs() < step * (1 + 1e-12)).all())


@pytest.mark.parametrize(("name", "levels"), [("int8", 127), ("int4", 7)])
def test_the_contraction_of_random_rounding_cannot_be_improved(name: str, levels: int) -> None:
    """No block of one element 1 and others e, all alike, loses more than promised, and the worst loses as much."""
    e = np.linspace(0, 1 / levels, 100_001)
    for block in (2, 16, 256):
        lost = (block - 1) * e * (1 / levels - e) / (1 + (block - 1) * e**2)
        assert parse(f"{name}/{block}/random").contraction(block) == pytest.approx(1 - lost.max(), abs=1e-9)


def test_random_rounding_needs_a_generator() -> None:
    with pytest.raises(ValueError, match="int8/256/random rounds stochastically"):
        parse("int8/256/random").encode(vector(1000))


# --- sign ---


@given(numel=st.integers(9, 200), seed=st.integers(0, 20))
def test_sign_by_hand(numel: int, seed: int) -> None:
    x, codec = vector(numel, seed, torch.float64), parse("sign")
    x[::5] = 0
    values = x.tolist()
    packet = codec.encode(x)
    bits, scale = packet.parts
    assert [byte >> i & 1 for byte in bits.tolist() for i in range(8)][:numel] == [int(v >= 0) for v in values]
    mean = math.fsum(map(abs, values)) / numel
    assert float(scale) == pytest.approx(mean, rel=1e-14)
    assert codec.decode(packet, x).tolist() == [float(scale) if v >= 0 else -float(scale) for v in values]


def test_the_mean_of_the_largest_numbers_does_not_overflow() -> None:
    for dtype in (torch.float32, torch.float64, torch.float16):
        x = torch.full((1000,), torch.finfo(dtype).max, dtype=dtype)
        x[1::2] *= -1
        assert torch.equal(parse("sign").decode(parse("sign").encode(x), x), x)


# --- top-k ---


def chosen(values: list[float], k: int) -> list[int]:
    """Sort by magnitude, then index; NaN counts as infinite."""
    size = [math.inf if math.isnan(v) else abs(v) for v in values]
    return sorted(sorted(range(len(values)), key=size.__getitem__, reverse=True)[:k])  # the sort is stable


def test_top_k_is_by_magnitude() -> None:
    g = torch.tensor([-5, 1, 0.5, 0.1])
    values, index = parse("top-k/0.25").encode(g).parts
    assert (values.tolist(), index.tolist(), index.dtype) == ([-5.0], [0], torch.uint8)
    for name in ("top-k/1.0", "top-k/0.9"):  # k ≥ n: all values and no positions
        assert torch.equal(parse(name).decode(parse(name).encode(g), g), g)
    none = torch.zeros(0)
    assert parse("top-k/0.25").decode(parse("top-k/0.25").encode(none), none).shape == (0,)


@given(
    values=st.lists(st.sampled_from([0.0, -0.0, 1.0, -1.0, 2.5, -2.5, math.inf, -math.inf, math.nan]), min_size=1),
    data=st.data(),
)
@settings(max_examples=50)
def test_the_largest_of_many_equals_are_the_first(values: list[float], data: st.DataObject) -> None:
    k = data.draw(st.integers(1, len(values)))
    for dtype in (torch.float64, torch.float32, torch.float16, torch.bfloat16):
        assert largest(torch.tensor(values, dtype=dtype), k).tolist() == chosen(values, k)


@pytest.mark.parametrize("kind", ["normal", "few values", "constant", "peaks between samples", "peaks on samples"])
@pytest.mark.parametrize("k", [1, 200, 19_000])
def test_the_guess_from_a_sample_changes_nothing(kind: str, k: int) -> None:
    x = vector(20_000, 5)
    if kind == "few values":
        x = x.round()
    elif kind == "constant":
        x.fill_(-2)
    elif kind.startswith("peaks"):
        x[0 if kind.endswith("on samples") else 1 :: 64] += 50
    assert largest(x, k).tolist() == chosen(x.tolist(), k)


@pytest.mark.parametrize(
    ("numel", "dtype"), [(256, torch.uint8), (257, torch.uint16), (65_536, torch.uint16), (65_537, torch.int32)]
)
def test_an_index_is_as_wide_as_the_tensor_is_long(numel: int, dtype: torch.dtype) -> None:
    x = vector(numel)
    x[-1], x[3] = 99, 98
    codec = parse(f"top-k/{2 / numel!r}")
    packet = codec.encode(x)
    assert packet.parts[-1].dtype == dtype and packet.parts[-1].tolist() == [3, numel - 1]
    y = codec.decode(packet, x)
    assert float(y[-1]) == 99 and float(y[3]) == 98 and int((y != 0).sum()) == 2


@pytest.mark.system
@pytest.mark.parametrize("values", ["same", "fp16", "int8"])
@pytest.mark.parametrize("numel", [9, 64, 1000, 70_001])
@pytest.mark.parametrize("ratio", [0.01, 0.3, 0.77, 1.0])
def test_the_places_are_those_of_the_largest(ratio: float, numel: int, values: str) -> None:
    """By indices or by bits; and the values there are what the codec of values makes of them alone."""
    x, codec, k = vector(numel, 3), parse(f"top-k/{ratio}/{values}"), kept(ratio, numel)
    packet = codec.encode(x)
    assert isinstance(codec, TopK)
    same, index = codec.encode_sparse(x)
    assert all(torch.equal(a, b) for a, b in zip(packet.parts, same.parts, strict=True))
    value, found = codec.decode_sparse(packet, x)
    assert torch.equal(value, codec.decode(packet, x))
    assert (found is None and index is None) or torch.equal(found, index)
    assert codec.sent(numel, x.dtype) == (numel if index is None else k)
    if index is None:
        index = torch.arange(numel)
    assert index.tolist() == chosen(x.tolist(), index.numel())
    inner = parse({"same": "none"}.get(values, values))
    expected = torch.zeros(numel)
    expected[index] = inner.decode(inner.encode(x[index]), x[index])
    coded = packet.nbytes < 4 * numel
    assert torch.equal(codec.decode(packet, x), expected if coded else x)


@given(
    nbytes=st.floats(0.01, 7.9),
    numel=st.sampled_from([1 << 16, 1 << 20, (1 << 32) + 1]),
    item=st.sampled_from([2, 4, 8]),
    values=st.sampled_from(["same", "fp16", "int8"]),
)
def test_a_ratio_for_so_many_bytes_fills_them(nbytes: float, numel: int, item: int, values: str) -> None:
    """No more bytes than that, and none left over unless everything is sent."""
    codec = parse(f"top-k/0.5/{values}")
    assert isinstance(codec, TopK)
    ratio = codec.ratio_for(nbytes, numel, item)
    assert 0 < ratio <= 1
    cost = parse(f"top-k/{ratio!r}/{values}").nbytes(numel, item) / numel
    slack = 20 / (ratio * numel)  # whole elements, blocks and exponents
    assert cost <= min(nbytes, item) + slack
    assert ratio == 1 or cost == pytest.approx(min(nbytes, item), rel=0.01, abs=slack)


def test_the_longest_tensors_have_eight_bytes_an_index() -> None:
    assert parse("top-k/1e-9").nbytes((1 << 31) + 1, 4) == 2 * 12
    assert parse("top-k/1e-9").nbytes(1 << 31, 4) == 2 * 8


# --- random-k ---


def split_mix(seed: int, i: int) -> int:
    """Output i of SplitMix64, in whole numbers of any size, read as signed."""
    z = (seed + (i + 1) * 0x9E3779B97F4A7C15) & WORD
    z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9 & WORD
    z = (z ^ z >> 27) * 0x94D049BB133111EB & WORD
    z ^= z >> 31
    return z - (1 << 64) if z >> 63 else z


def test_the_reference_is_split_mix() -> None:
    """The generator's published outputs for seed 1234567."""
    assert [split_mix(1234567, i) & WORD for i in range(3)] == [
        6457827717110365317,
        3203168211198807973,
        9817491932198370423,
    ]


@given(seed=st.integers(0, (1 << 62) - 1), numel=st.integers(1, 400), data=st.data())
def test_the_draw_is_what_whole_numbers_say(seed: int, numel: int, data: st.DataObject) -> None:
    k = data.draw(st.integers(1, numel))
    numbers = [split_mix(seed, i) for i in range(numel)]
    assert draw(seed, numel, k, CPU).tolist() == sorted(sorted(range(numel), key=numbers.__getitem__)[:k])


@pytest.mark.parametrize(
    ("seed", "numel", "k"),
    [(5, 70_000, 3), (6, 70_000, 40_000), (7250, 400, 1)],  # several chunks; fewer small numbers than expected
)
def test_the_draw_is_the_same_however_it_is_searched(seed: int, numel: int, k: int) -> None:
    numbers = [split_mix(seed, i) for i in range(numel)]
    assert draw(seed, numel, k, CPU).tolist() == sorted(sorted(range(numel), key=numbers.__getitem__)[:k])


def test_the_receiver_needs_nothing_but_the_packet() -> None:
    x, codec = vector(1000), parse("random-k/0.1/plain")
    values, seed = codec.encode(x, rng(3)).parts
    y = codec.decode(codec.encode(x, rng(3)), x)
    index = draw(int(seed), 1000, 100, CPU)
    assert torch.equal(y[index], x[index]) and torch.equal(values, x[index])
    assert int((y != 0).sum()) == 100
    assert not torch.equal(codec.decode(codec.encode(x, rng(4)), x), y)


def test_without_a_generator_nothing_is_drawn() -> None:
    with pytest.raises(ValueError, match="generator"):
        parse("random-k/0.1").encode(vector(1000))


@pytest.mark.system
def test_random_k_is_unbiased_and_has_the_variance_that_it_says() -> None:
    """Over 800 packets: the mean of every element within 5 standard errors; ‖x − C(x)‖² = (n/k − 1) ‖x‖² when
    scaled, (1 − k/n) ‖x‖² when plain."""
    x, generator, n, k, draws = vector(40, 1, torch.float64), rng(9), 40, 10, 800
    for name in ("random-k/0.25", "random-k/0.25/plain"):
        codec = parse(name)
        got = torch.stack([codec.decode(codec.encode(x, generator), x) for _ in range(draws)])
        share, expected = k / n, x if codec.unbiased else x * k / n
        spread = x.abs() * math.sqrt(share * (1 - share)) * (n / k if codec.unbiased else 1)
        assert bool(((got.mean(0) - expected).abs() <= 5 * spread / math.sqrt(draws)).all())
        ratio = float(((got - x) ** 2).sum(1).mean() / (x**2).sum())
        assert ratio == pytest.approx(n / k - 1 if codec.unbiased else 1 - k / n, rel=0.05)
        assert codec.contraction(n) == (0 if codec.unbiased else pytest.approx(k / n))
    assert parse("random-k/0.8").contraction(10) == pytest.approx(1 - (10 / 8 - 1))


def test_scaling_does_not_make_infinities() -> None:
    x = torch.full((1000,), 60_000.0, dtype=torch.float16)
    y = parse("random-k/0.01").decode(parse("random-k/0.01").encode(x, rng()), x)
    assert y[y != 0].tolist() == [65_504.0] * 10


# --- top-signs ---


@given(numel=st.integers(40, 400), keep=st.integers(1, 9), chunk=st.integers(10, 100), seed=st.integers(0, 9))
def test_top_signs_by_hand(numel: int, keep: int, chunk: int, seed: int) -> None:
    """Chunk by chunk: the largest, with the mean of those above the mean of them all, or of the others."""
    x = vector(numel, seed, torch.float64)
    codec = parse(f"top-signs/{keep}/{chunk}")
    if codec.nbytes(numel, 8) == 8 * numel:
        return
    want = np.zeros(numel)
    for start in range(0, numel, chunk):
        part = x[start : start + chunk].numpy()
        part = np.pad(part, (0, min(chunk, numel) - len(part)))
        places = np.argsort(-np.abs(part), kind="stable")[:keep]
        size = np.abs(part[places])
        for group in (size >= size.mean(), size < size.mean()):
            for place in places[group]:
                if start + place < numel:
                    want[start + place] = np.sign(part[place]) * size[group].mean()
    np.testing.assert_allclose(codec.decode(codec.encode(x), x).numpy(), want, rtol=1e-12, atol=0)


def test_places_in_twelve_bits_are_a_bijection() -> None:
    every = torch.randperm(4096, generator=rng())
    assert in_12_bits(every).numel() == 4096 * 3 // 2
    assert torch.equal(from_12_bits(in_12_bits(every)), every)
    assert from_12_bits(in_12_bits(every[:7]))[:7].tolist() == every[:7].tolist()


def test_top_signs_lose_little_of_what_is_kept_even_where_chunks_differ() -> None:
    x = vector(64 * 4096, 1) * torch.logspace(-3, 3, 64).repeat_interleave(4096)
    top = parse("top-signs/64")
    got, kept_by = top.decode(top.encode(x), x), x.view(64, 4096)
    exact = torch.zeros_like(kept_by).scatter_(1, (i := kept_by.abs().topk(64).indices), kept_by.gather(1, i)).view(-1)
    off = (got - exact).view(64, -1).square().sum(1) / exact.view(64, -1).square().sum(1)
    assert float(off.max()) < 0.02
