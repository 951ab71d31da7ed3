from __future__ import annotations

import math

import pytest

from shoal.utils.text import Table, baselines, clock, count, json_ready, names, nats, plural, size, stopwatch, to_json


@pytest.mark.parametrize(
    ("number", "text"), [(0, "0"), (12.345, "12.3"), (999.6, "1k"), (12_345, "12.3k"), (2e6, "2M"), (3.5e12, "3.5T")]
)
def test_counts_have_three_digits(number: float, text: str) -> None:
    assert count(number) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 s"),
        (1e-9, "0 s"),
        (114.2e-6, "114 us"),
        (0.000684, "684 us"),
        (0.0009996, "1 ms"),
        (0.0123, "12.3 ms"),
        (0.09996, "0.1 s"),
        (12.34, "12.3 s"),
        (59.94, "59.9 s"),
        (59.96, "1:00"),
        (243, "4:03"),
        (7384.4, "2:03:04"),
    ],
)
def test_clock(seconds: float, text: str) -> None:
    assert clock(seconds) == text


def test_a_stopwatch_shows_whole_seconds() -> None:
    assert [*map(stopwatch, (0.000684, 3.01, 59.4, 59.6, 243))] == ["0 s", "3 s", "59 s", "1:00", "4:03"]


@pytest.mark.parametrize(
    ("nbytes", "text"), [(0, "0 B"), (999, "999 B"), (46_723, "46.7 kB"), (1_234_567, "1.23 MB"), (2e12, "2 TB")]
)
def test_sizes_have_three_digits(nbytes: float, text: str) -> None:
    assert size(nbytes) == text


def test_missing_loss_is_a_dash_and_baselines_go_from_weak_to_strong() -> None:
    assert nats(None) == "–" and nats(2.18) == "2.1800"
    assert baselines({"bigram": 2.42, "unigram": 3.24}) == "unigram 3.2400, bigram 2.4200"


def test_json_ready_replaces_what_json_lacks_at_any_depth() -> None:
    assert json_ready({"a": [1.5, math.nan, (math.inf, "x")], "b": {"c": -math.inf}, "d": 3}) == {
        "a": [1.5, None, [None, "x"]],
        "b": {"c": None},
        "d": 3,
    }


def test_to_json_is_valid_whatever_is_in_it() -> None:
    assert to_json({"a": [1.5, (2,)]}) == '{"a":[1.5,[2]]}'
    assert to_json({"a": [1.5, math.nan]}) == '{"a":[1.5,null]}'


def test_only_one_has_no_plural() -> None:
    assert [plural(n, "worker") for n in (0, 1, 1200)] == ["0 workers", "1 worker", "1,200 workers"]


def test_a_table_is_aligned_shortened_and_narrowed() -> None:
    table = Table(("name", "a", "b"), [("x", "10", "1"), ("y", "2", "2"), ("z", "3", "3")])
    assert table.first(3) == table and table.lines()[:2] == ["name  a   b", "x     10  1"]
    assert table.without("a").first(1).lines() == ["name        b", "x           1", "and 2 more"]


def test_a_long_list_of_names_is_counted():
    assert names([]) == ""
    assert names("abcd") == "a, b, c, d"
    assert names("abcde") == "a, b, c and 2 others"
