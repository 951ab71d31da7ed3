"""The bounds on the deltas and updates of a round, on magnitudes alone."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest
import torch

from shoal.errors import BadMessage
from shoal.mixing._guard import Guard
from shoal.mixing.deltas.bounds import Bounds, size_of

EIGHT = dict.fromkeys("abcdefgh", 1.0)


class Judge:
    """A member's bounds, with messages given by their sizes."""

    def __init__(self, period=1, *, elastic=True):
        self.named = {}
        self._guard = Guard(SimpleNamespace(open=elastic), "plain", lambda peer, _, why: self.named.update({peer: why}))
        self.bounds = Bounds(self._guard, period)
        self.round = 0

    def deltas(self, sizes, samples=None, **chunk):
        samples = dict.fromkeys(sizes, 1) | (samples or {})
        factors, _ = self.bounds.contributions(self.round, magnitudes(sizes), samples, **chunk)
        self._guard.flush()
        return scaled(factors)

    def updates(self, sizes, usual=None):
        factors = self.bounds.updates(self.round, magnitudes(sizes), dict.fromkeys(sizes, 1.0) | (usual or {}))
        self._guard.flush()
        return scaled(factors)


def magnitudes(sizes):
    return {peer: torch.full((5,), size) for peer, size in sizes.items()}


def scaled(factors):
    return {peer: factor for peer, factor in factors.items() if factor != 1}


@pytest.mark.parametrize("count", [3, 8, 64])
@pytest.mark.parametrize(("size", "left"), [(0.01, 0.01), (3.0, 3.0), (10.0, 0.9), (1000.0, 0.009)])
def test_little_is_left_of_a_delta_far_beyond_the_others_and_nothing_of_an_update(count, size, left):
    sizes = {f"m{n}": 1.0 for n in range(count)} | {"m0": size}
    factors = Judge().deltas(sizes)
    assert factors.keys() <= {"m0"}
    assert size * factors.get("m0", 1.0) == pytest.approx(left)
    assert Judge().updates(sizes) == ({"m0": 0.0} if size > 3 else {})


@pytest.mark.parametrize("count", [3, 4, 5, 6, 7, 8, 33])
def test_no_minority_can_raise_or_lower_the_bounds(count):
    sound = {f"m{n}": 1.0 for n in range(count)}
    minority = [*sound][: (count - 1) // 2]
    assert Judge().deltas(sound | dict.fromkeys(minority, 30.0)) == pytest.approx(dict.fromkeys(minority, 0.01))
    assert Judge().updates(sound | dict.fromkeys(minority, 10.0)) == dict.fromkeys(minority, 0.0)
    assert Judge().deltas(sound | dict.fromkeys(minority, 1e-3)) == {}
    assert Judge().updates(sound | dict.fromkeys(minority, 1e-3)) == {}


def test_most_owners_together_cannot_exceed_what_momentum_can_give():
    assert Judge().updates({"a": 31.0, "b": 31.0, "c": 1.0}) == {"a": 0.0, "b": 0.0}


def test_an_update_is_bounded_although_the_other_owners_chunks_do_not_move():
    assert Judge().updates({"a": 0.0, "b": 31.0}, {"a": 0.0}) == {"b": 0.0}
    assert Judge().updates({"a": 0.0, "b": 30.0}, {"a": 0.0}) == {}


def test_momentum_may_outlast_the_deltas_of_all_chunks():
    judge = Judge()
    for t in range(50):
        judge.round = t
        assert judge.updates(dict.fromkeys(EIGHT, 20 * 0.9**t), dict.fromkeys(EIGHT, 0.5**t)) == {}


@pytest.mark.parametrize("kind", ["deltas", "updates"])
@pytest.mark.parametrize("size", [math.nan, math.inf, -1.0])
def test_an_unusable_message_is_skipped_and_named_but_ends_a_fixed_run(kind, size):
    judge = Judge()
    assert getattr(judge, kind)({"a": size, "b": 1.0}) == {"a": 0.0}
    assert getattr(judge, kind)({"a": size}) == {"a": 0.0}
    assert judge.named == {"a": "not finite"}
    with pytest.raises(BadMessage, match="not finite"):
        getattr(Judge(elastic=False), kind)({"a": size, "b": 1.0})


def test_a_fixed_run_bounds_nothing():
    assert Judge(elastic=False).deltas(EIGHT | {"a": 1000.0}) == {}


def test_of_two_the_longer_serving_is_trusted():
    judge = Judge()
    judge.bounds.seniority = ("gone", "b", "a")
    assert judge.deltas({"a": 1.0, "b": 30.0}) == {}
    assert judge.deltas({"a": 30.0, "b": 1.0}) == pytest.approx({"a": 0.01})
    assert judge.named == {"a": "its delta is 30 times as large as expected"}


def test_unequal_shares_are_allowed_for():
    many = dict.fromkeys(EIGHT, 16)
    assert Judge().deltas(EIGHT | {"a": 11.0}, many | {"a": 1}) == {}
    assert Judge().deltas(EIGHT | {"a": 5.5}, {"a": 16}) == {}
    assert Judge().deltas(EIGHT | {"a": 12.0}, {"a": 16}) == pytest.approx({"a": 0.25})


def test_the_only_delta_for_rare_elements_counts_if_it_is_like_those_of_other_chunks():
    judge = Judge()
    rare = dict.fromkeys(EIGHT, 1e-4)
    judge.updates(EIGHT)
    assert judge.deltas(rare | {"a": 1.0}) == {}
    assert judge.deltas(rare | {"a": 10.0}) == pytest.approx({"a": 0.01})
    assert Judge().deltas(dict.fromkeys(EIGHT, 0.0) | {"a": 1.0}) == {}


def test_a_rare_token_s_embedding_may_move_further_than_muon_s_matrices():
    judge = Judge()
    judge.updates(EIGHT)
    rare = dict.fromkeys(EIGHT, 1e-4)
    assert (judge.deltas(rare | {"a": 6.0}, is_sparse=True), judge.named) == ({}, {})
    assert judge.deltas(rare | {"a": 90.0}, is_sparse=True) == pytest.approx({"a": 0.01})


def test_an_update_may_be_large_if_the_deltas_of_its_chunk_are():
    assert Judge().updates(EIGHT | {"a": 50.0}, {"a": 50.0}) == {}
    assert Judge().updates(EIGHT, {"a": 0.0}) == {}
    assert Judge().updates(EIGHT | {"a": 1500.0}, {"a": 50.0}) == {"a": 0.0}


def test_owners_that_take_turns_are_compared_with_earlier_rounds():
    judge = Judge(period=10)
    for t in range(44):
        judge.round = t
        owner = "abcd"[t % 4]
        assert judge.updates({owner: 30.0 if owner == "d" else 1.0}) == ({"d": 0.0} if owner == "d" else {})
        assert judge.bounds.suspicion.faulty == (("d",) if t == 43 else ())


def test_a_first_or_only_owner_is_bounded_by_what_momentum_can_give():
    assert Judge().updates({"a": 30.0}) == {}
    assert Judge().updates({"a": 31.0}) == {"a": 0.0}


def test_the_usual_size_leaves_out_what_is_beyond_the_bound():
    _, usual = Judge().bounds.contributions(0, magnitudes(EIGHT | {"a": 900.0}), dict.fromkeys(EIGHT, 2))
    assert usual == pytest.approx(7.01 / 8)


def test_a_fault_persists_after_four_periods_although_the_members_other_messages_are_sound():
    judge = Judge(period=10)
    verdicts = []
    for t in range(40):
        judge.round = t
        judge.deltas(EIGHT)
        judge.updates(EIGHT | {"c": 10.0})
        verdicts.append((judge.bounds.suspicion.suspects, judge.bounds.suspicion.faulty))
    assert verdicts == [((), ())] * 29 + [(("c",), ())] * 10 + [(("c",), ("c",))]


def after_rounds(count, sizes, earlier=None):
    """The suspicion at the end of an epoch with these sizes of deltas."""
    judge = Judge()
    if earlier is not None:
        judge.bounds.suspicion.inherit(earlier)
    for judge.round in range(count):
        judge.deltas(sizes)
    return judge.bounds.suspicion


def test_a_fault_persists_over_short_epochs_and_an_absence():
    first = after_rounds(10, EIGHT | {"c": 10.0})
    absent = after_rounds(100, {"a": 1.0, "b": 1.0}, first)
    assert (absent.doubted, absent.suspects) == (("c",), ())
    assert after_rounds(5, EIGHT | {"c": 10.0}, absent).faulty == ()
    assert after_rounds(6, EIGHT | {"c": 10.0}, absent).faulty == ("c",)


def test_a_member_that_returns_repaired_is_no_suspect_and_is_doubted_for_a_while():
    faulty = after_rounds(100, EIGHT | {"c": 10.0})
    repaired = after_rounds(1, EIGHT, faulty)
    assert (repaired.doubted, repaired.suspects, repaired.faulty) == (("c",), (), ())
    assert after_rounds(30, EIGHT, faulty).doubted == ()


def test_occasional_excesses_are_forgiven():
    judge = Judge(period=10)
    for t in range(400):
        judge.round = t
        judge.deltas(EIGHT | {"c": 5.0 if t % 80 < 20 else 1.0})
        assert not judge.bounds.suspicion.suspects


def test_a_size_is_the_sum_in_the_order_of_the_blocks():
    values = torch.rand(1000, generator=torch.Generator().manual_seed(0))
    total = 0.0
    for value in values.tolist():
        total += value * value
    assert size_of(values) == math.sqrt(total / 1000)
