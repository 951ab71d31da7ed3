"""The rules by which a history of losses raises an alarm, and by which returns follow each other."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from random import Random

import pytest

from shoal.core.state.soundness import Limit, Returns, Soundness, as_meta, in_meta
from shoal.data import Leases

LIMIT = Limit(factor=3.0, batch=32)
CALM = [5.0, 3.0, 2.6, 2.4, 2.35, 2.3, 2.32, 2.28, 2.3]
"""The losses of nine windows."""


def judged(windows: Iterable[float | None], limit: Limit = LIMIT, history: Soundness | None = None) -> Soundness:
    history = history or Soundness()
    for loss in windows:
        history = history.after(history.observed + 10, loss, limit)
    return history


@pytest.mark.parametrize(
    ("windows", "is_alarmed", "sound"),
    [
        ([7.2, 4.4], True, 85),
        ([3.3, 2.8, 2.7], True, 85),
        ([7.2, math.nan, 4.4], True, 85),
        ([7.2, 2.3], False, 105),
        ([7.2, 2.8, 2.3], False, 115),
        ([2.9, 2.9], False, 85),
        ([math.nan, None], False, 105),
        ([2.3 + 0.04 * k for k in range(40)], True, 225),
    ],
    ids=["ruin", "damage", "skipped step", "blip", "slow recovery", "bump", "no losses", "creep"],
)
def test_only_a_spike_that_does_not_pass_is_an_alarm(windows: list[float], is_alarmed: bool, sound: int) -> None:
    history = judged([*CALM, *windows])
    assert (history.is_alarmed, history.sound) == (is_alarmed, sound)


def test_the_models_during_a_spike_that_has_passed_are_not_sound() -> None:
    history = judged([*CALM, 7.2, 2.8, 2.3, 2.3])
    assert [step for step in (85, 86, 100, 114, 115, 125, 126) if history.is_sound(step)] == [85, 115, 125]


def test_a_run_does_not_end_in_a_spike() -> None:
    assert judged(CALM).after(94, 9.0, LIMIT, is_last=True).is_alarmed
    assert not judged(CALM).after(91, 3.4, LIMIT, is_last=True).is_alarmed  # one step is noisier than a window


@pytest.mark.parametrize(("targets", "is_alarmed"), [(100, True), (1, False)])
def test_a_run_that_diverges_at_once_is_judged_by_its_first_step(targets: int, is_alarmed: bool) -> None:
    history = judged([50.0, 50.0], history=Soundness().with_start(5.0 * targets, targets))
    assert history.is_alarmed == is_alarmed


@pytest.mark.parametrize(
    "limit", [replace(LIMIT, factor=0.0), replace(LIMIT, factor=30.0), replace(LIMIT, is_steady=False)]
)
def test_a_job_may_tolerate_more(limit: Limit) -> None:
    history = judged([*CALM, 5.0, 5.0, 5.0], limit)
    assert not history.is_alarmed and not history.spike


def test_reports_of_single_steps_are_judged_like_those_of_ten() -> None:
    history = Soundness()
    for t, loss in enumerate(loss for loss in (*CALM, 7.2, 4.4) for _ in range(10)):
        history = history.after(t + 1, loss, LIMIT)
    assert history == judged([*CALM, 7.2, 4.4])


@pytest.mark.parametrize("batch", [1, 4])
def test_noisy_losses_raise_no_alarm(batch: int) -> None:
    """Each sample's loss is exponentially distributed, as with a classifier."""
    for seed in range(10):
        random = Random(seed)
        means = [0.5 + 2 / (1 + k / 20) for k in range(300)]
        windows = [sum(random.expovariate(1 / mean) for _ in range(10 * batch)) / (10 * batch) for mean in means]
        assert not judged(windows, Limit(factor=3.0, batch=batch)).is_alarmed, seed


def test_much_later_losses_do_not_judge_an_earlier_model() -> None:
    assert not judged([3.0, 3.0, 3.0], history=judged(CALM).at(10)).is_alarmed
    assert judged([7.2, 4.4], history=judged(CALM).at(85)).is_alarmed


def returned(returns: Returns, target: int) -> Returns:
    return returns.after_alarm(target=target, start=target - 5, reached=target + 25, reason="", used=Leases(target))


def test_a_spike_that_recurs_halves_the_rate_until_the_run_gives_up() -> None:
    returns = [Returns()]
    for target in (85, 85, 105, 600, 600, 600, 600, 600):
        returns.append(returned(returns[-1], target))
    assert [each.rate for each in returns[1:]] == [1, 0.5, 0.25, 0.25, 1 / 8, 1 / 16, 1 / 32, 1 / 64]
    assert [each.has_given_up for each in returns[1:]] == [False] * 7 + [True]
    assert (returns[-1].resumed().rate, returns[-1].resumed().tries) == (1, 0)
    assert returns[3].resumed() == returns[3]


def test_a_return_prevails_over_a_sleeper_but_not_over_members_that_got_further() -> None:
    back = Soundness(returns=returned(Returns(), 85))
    sleeper, further = Soundness.trusted(95), Soundness.trusted(120)
    ordered = Soundness(returns=Returns().after_order(10))
    assert sleeper.standing < back.standing < further.standing < ordered.standing


def test_a_member_goes_back_to_the_earliest_return_that_it_has_missed() -> None:
    first = returned(Returns(), 85)
    second = returned(first, 600)
    assert [second.last_valid_step(each) for each in (Returns(), first, second)] == [85, 600, math.inf]


def test_a_checkpoint_stores_the_whole_history() -> None:
    history = replace(judged([*CALM, 7.2, 2.3, 9.0]), returns=returned(Returns(), 85))
    assert in_meta(as_meta(history)) == history
