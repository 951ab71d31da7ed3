"""Policies: AdaTopK's formula and what follows from it, and the re-estimation of links."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.compress import Codec, Link, Reestimate, Values, adaptive_top_k, parse, uniform
from shoal.compress.top_k import TopK
from shoal.errors import UserError

HUGE = 1 << 40  # elements of a message: 8-byte indices, and whole elements do not show
VALUES: tuple[Values, ...] = ("same", "fp16", "int8")


def links(seconds: list[float]) -> dict[Link, float]:
    return {("a", f"b{i}"): s for i, s in enumerate(seconds)}


def share_of_dense(codec: Codec, numel: int = HUGE, itemsize: int = 4) -> float:
    return codec.nbytes(numel, itemsize) / (numel * itemsize)


def test_uniform_is_the_same_everywhere() -> None:
    codec = parse("int8/256")
    assert uniform(codec, [("b", "a"), ("a", "b")]) == {("a", "b"): codec, ("b", "a"): codec}


def test_the_papers_numbers() -> None:
    """r = 100 and R = 1, 5, 20, 400, 10000 s take 1, 5, 20, 100 and 100 s. The paper keeps one element in 12 and one in
    300, with 8-byte indices. Where one bit per element is smaller than these, more are kept in the same bytes."""
    dense_s = links([1, 5, 20, 400, 10_000])
    chosen = adaptive_top_k(dense_s, 100, numel=HUGE)
    kept = [codec.ratio if isinstance(codec, TopK) else 1 for codec in chosen.values()]
    assert kept == pytest.approx([1, 1, 1, (1 - 1 / 8) / 4, 1 / 300])
    assert [codec.lossless for codec in chosen.values()] == [True, True, True, False, False]
    times = [dense_s[link] * share_of_dense(codec) for link, codec in chosen.items()]
    assert times == pytest.approx([1, 5, 20, 100, 100])


seconds = st.lists(st.floats(1e-6, 1e6), min_size=1, max_size=8)


@given(dense=seconds, ratio=st.floats(1, 1000), itemsize=st.sampled_from([2, 4, 8]), values=st.sampled_from(VALUES))
def test_what_follows_from_the_formula(dense: list[float], ratio: float, itemsize: int, values: Values) -> None:
    """Compressed links all take max R / ratio, or less where all elements fit; dense ones took no longer; slower links
    keep no more than faster ones; nothing is larger than dense."""
    dense_s = links(dense)
    chosen = adaptive_top_k(dense_s, ratio, itemsize=itemsize, numel=HUGE, values=values)
    assert list(chosen) == sorted(dense_s)
    aim = max(dense) / ratio
    shares = {link: share_of_dense(codec, itemsize=itemsize) for link, codec in chosen.items()}
    for link, codec in chosen.items():
        assert shares[link] <= 1
        if codec.lossless:
            assert dense_s[link] <= aim * (1 + 1e-9)
        else:
            assert isinstance(codec, TopK)
            assert dense_s[link] * shares[link] == pytest.approx(aim, rel=1e-3) or codec.ratio == 1
            assert dense_s[link] * shares[link] <= aim * (1 + 1e-3)
            assert parse(codec.name).name == codec.name
    in_order = [shares[link] for link in sorted(dense_s, key=lambda link: dense_s[link])]
    assert in_order == sorted(in_order, reverse=True)


@given(dense=seconds, ratio=st.floats(1, 1000), numel=st.integers(0, 3000), itemsize=st.sampled_from([2, 4, 8]))
def test_never_more_bytes_than_dense(dense: list[float], ratio: float, numel: int, itemsize: int) -> None:
    """The policy assumes large messages, but this one may be tiny."""
    for codec in adaptive_top_k(links(dense), ratio, itemsize=itemsize).values():
        assert codec.nbytes(numel, itemsize) <= numel * itemsize


@given(dense=seconds, itemsize=st.sampled_from([2, 4, 8]), values=st.sampled_from(VALUES))
def test_a_ratio_of_one_is_dense_everywhere(dense: list[float], itemsize: int, values: Values) -> None:
    chosen = adaptive_top_k(links(dense), 1, itemsize=itemsize, values=values)
    assert all(codec.lossless for codec in chosen.values())


def test_no_links_and_links_that_take_no_time() -> None:
    assert adaptive_top_k({}, 100) == {}
    assert all(codec.lossless for codec in adaptive_top_k(links([0, 0]), 100).values())


@pytest.mark.parametrize("ratio", [0.99, 0, -1, math.nan, math.inf])
def test_a_ratio_below_one_is_refused(ratio: float) -> None:
    with pytest.raises(UserError, match=r"compress\.factor"):
        adaptive_top_k(links([1]), ratio)


@pytest.mark.parametrize("wrong", [-1, math.nan, math.inf])
def test_a_time_that_is_none_is_refused(wrong: float) -> None:
    with pytest.raises(UserError, match="a>b1"):
        adaptive_top_k(links([1, wrong]), 10)


@given(
    start=st.floats(1e-3, 1e3),
    weight=st.floats(0.01, 1),
    measured=st.lists(st.tuples(st.floats(1, 1e9), st.floats(0, 1e3)), max_size=10),
)
def test_reestimate_is_the_exponentially_weighted_mean(
    start: float, weight: float, measured: list[tuple[float, float]]
) -> None:
    """Against the closed form: measurement n from the end counts w (1 − w)ⁿ, the first estimate what is left."""
    state = Reestimate.start(links([start, 7.0]), links([1e6, 1e6]), weight=weight)
    for nbytes, s in measured:
        state = state.observe(("a", "b0"), nbytes, s)
    rates = [s / nbytes for nbytes, s in reversed(measured)]
    mean = math.fsum(weight * (1 - weight) ** n * rate for n, rate in enumerate(rates))
    mean += (1 - weight) ** len(rates) * start / 1e6
    assert state.dense_s()["a", "b0"] == pytest.approx(1e6 * mean, rel=1e-9, abs=1e-8)
    assert state.dense_s()["a", "b1"] == pytest.approx(7.0)


def test_a_link_that_turns_slow_is_compressed_though_only_compressed_bytes_are_measured() -> None:
    """And the old state is unchanged: states may be replayed."""
    before = Reestimate.start(links([10, 10, 0.01]), links([4e6, 4e6, 4e6]), weight=0.5)
    state = before
    for _ in range(20):
        state = state.observe(("a", "b2"), 4e4, 1.0)
    assert state.dense_s()["a", "b2"] == pytest.approx(100, rel=1e-3)
    assert before.dense_s() == pytest.approx(links([10, 10, 0.01]))
    assert [c.lossless for c in adaptive_top_k(before.dense_s(), 20).values()] == [False, False, True]
    assert [c.lossless for c in adaptive_top_k(state.dense_s(), 5).values()] == [True, True, False]


def test_what_is_no_measurement_is_refused() -> None:
    state = Reestimate.start(links([1]), links([4]))
    for nbytes, s in ((0, 1), (-1, 1), (math.inf, 1), (1, -1), (1, math.nan), (1, math.inf)):
        with pytest.raises(ValueError, match="invalid measurement"):
            state.observe(("a", "b0"), nbytes, s)
    with pytest.raises(ValueError, match="no link a>z"):
        state.observe(("a", "z"), 1, 1)
    for weight in (0, -1, 1.5, math.nan):
        with pytest.raises(ValueError, match="weight"):
            Reestimate.start(links([1]), links([4]), weight=weight)
