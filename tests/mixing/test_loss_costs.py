"""The price in loss follows its table, and rises with everything that makes a run less exact."""

from dataclasses import asdict, replace
from itertools import pairwise, product
from math import inf
from statistics import fmean, median

import pytest

from shoal.mixing.deltas.group_rule import SMALLEST_GROUP, outer_momentum
from shoal.mixing.pricing import loss_costs
from shoal.mixing.pricing.loss_costs import left_out_prices, price_range, steps_per_exact_step, unmeasured, worth_range
from shoal.mixing.pricing.loss_table import DeltaRun, measured
from shoal.mixing.pricing.prices import LONG_PERIODS, PERIODS


def arguments(run: DeltaRun):
    settings = asdict(run)
    return {"options": {key: settings.pop(key) for key in ("period", "momentum")}, **settings}


def price(run: DeltaRun) -> float:
    return steps_per_exact_step(**arguments(run))


def by_the_rule(**fields) -> DeltaRun:
    run = DeltaRun(**fields)
    momentum = outer_momentum(members=run.members, period=run.period, rounds=run.rounds)
    return replace(run, momentum=momentum if run.members >= SMALLEST_GROUP else 0.0)


def test_no_measured_run_is_called_extrapolated():
    assert not any(unmeasured(**arguments(run)) for run, _ in measured().deltas)


def test_a_run_that_is_left_out_of_the_table_is_priced_by_the_others(monkeypatch):
    table = measured()
    monkeypatch.setattr(loss_costs, "_slopes", loss_costs._slopes.__wrapped__)
    monkeypatch.setattr(loss_costs, "_delta_steps", loss_costs._delta_steps.__wrapped__)
    pairs = []
    for run, cost in table.deltas:
        others = replace(table, deltas=[row for row in table.deltas if row[0] is not run])
        with monkeypatch.context() as patch:
            patch.setattr(loss_costs, "measured", lambda others=others: others)
            pairs.append((price(run), cost))
    errors = [abs(predicted / cost - 1) for predicted, cost in pairs]
    assert median(errors) <= 0.12
    assert max(errors) <= 0.3
    assert left_out_prices() == pairs


def test_nine_of_ten_left_out_costs_lie_in_the_range_of_their_price():
    ranges = [(price_range(predicted), cost) for predicted, cost in left_out_prices()]
    assert 0.85 < fmean(lowest <= cost <= highest for (lowest, highest), cost in ranges) < 0.95


def test_only_an_inexact_method_has_a_range_and_it_never_beats_exact_gradients():
    assert worth_range(3.0, 1.0) == (3.0, 3.0)
    for inexact in (1.001, 1.02, 1.5, 50.0):
        lowest, highest = worth_range(8 / inexact, inexact)
        assert lowest < 8 / inexact < highest <= 8 + 1e-9


def test_every_cause_raises_the_price():
    assert min(loss_costs._slopes()) > 0


@pytest.mark.parametrize("all_weights", [False, True])
def test_a_period_far_beyond_the_run_has_a_finite_price_at_which_no_group_gains(all_weights):
    for members, steps, period in product((2, 256), (1, 1000), (10**4, 10**7)):
        run = by_the_rule(all_weights=all_weights, members=members, steps=steps, period=period)
        assert members < price(run) < inf


def test_another_table_gives_other_prices(monkeypatch):
    run = by_the_rule(all_weights=True, members=8, steps=1024, period=8)
    before = price(run)
    table = replace(measured(), deltas=[(each, cost**2) for each, cost in measured().deltas])
    monkeypatch.setattr(loss_costs, "measured", lambda: table)
    monkeypatch.setattr(loss_costs, "_slopes", loss_costs._slopes.__wrapped__)
    monkeypatch.setattr(loss_costs, "_delta_steps", loss_costs._delta_steps.__wrapped__)
    assert price(run) == pytest.approx(before**2, rel=0.1)


def test_eight_members_without_momentum_are_predicted_within_a_fifth():
    """They were worth 3.6, and 4.5 with a momentum of 0.6."""
    plain = DeltaRun(all_weights=False, members=8, steps=1024, period=10, stride=2)
    assert 8 / price(plain) == pytest.approx(3.6, rel=0.2)
    assert price(plain) > 1.15 * price(replace(plain, momentum=0.6))


@pytest.mark.parametrize(("all_weights", "steps"), list(product((False, True), (16, 300, 100_000))))
@pytest.mark.parametrize(
    ("key", "values"),
    [("period", PERIODS + LONG_PERIODS), ("members", (2, 3, 4, 8, 16, 32, 64, 256)), ("stride", (1, 2, 4, 16))],
)
def test_the_price_rises_with_the_period_the_members_and_the_batch(all_weights, steps, key, values):
    """The search for a method relies on this."""
    fields = {"all_weights": all_weights, "steps": steps, "members": 8, "period": 8}
    prices = [price(by_the_rule(**{**fields, key: value})) for value in values]
    assert all(1 <= lower <= higher for lower, higher in pairwise(prices))
    assert prices[-1] > prices[0]


@pytest.mark.parametrize(
    ("fields", "phrase"),
    [
        ({"members": 100}, "members"),
        ({"period": 1000}, "a period above"),
        ({"steps": 8}, "rounds"),
        ({"steps": 10**6}, "steps"),
        ({"stride": 16}, "times the job's batch"),
        ({"momentum": 0.99}, "outer momentum"),
    ],
)
def test_a_run_outside_the_table_is_named_so(fields, phrase):
    inside = by_the_rule(all_weights=True, members=8, steps=512, period=4)
    assert not unmeasured(**arguments(inside))
    assert any(phrase in each for each in unmeasured(**arguments(replace(inside, **fields))))
