"""Which members' losses count when their roles have changed since the last report."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest

from shoal.core.state.soundness import Returns, Soundness, Verdict
from shoal.data import Leases
from shoal.elastic.returning import _deciding
from shoal.job import Job
from shoal.runtime.loop.divergence import Losses, SoundnessWatch, after_alarm


def row(loss: float, *, failed: int = 0, scored: int) -> Losses:
    return Losses(100 * loss, 100, first_loss=100.0, first_weight=100, failed_steps=failed, scored_steps=scored)


def watch_after(job: Job, *reports: list[Losses]) -> SoundnessWatch:
    watch = SoundnessWatch(None)
    for number, rows in enumerate(reports, 1):
        watch.observe_losses(10 * number, rows, job, is_judged=True, is_elastic=True)
    return watch


def test_the_loss_of_a_former_last_stage_does_not_hide_a_spike(make_job: Callable[..., Job]) -> None:
    watch = watch_after(make_job("run.steps=90"), [row(1.0, scored=10)], [row(1.0, scored=0), row(50.0, scored=9)])
    assert watch.history.spike == (50.0,) and watch.history.sound == 5


def test_a_spike_at_half_of_the_members_raises_no_alarm_but_leaves_the_model_in_doubt(
    make_job: Callable[..., Job],
) -> None:
    watch = watch_after(make_job("run.steps=90"), [row(1.0, scored=10)], [row(1.0, scored=1), row(50.0, scored=1)])
    assert not watch.history.spike and watch.history.sound == 5


@pytest.mark.parametrize(("members", "is_alarmed"), [(2, False), (4, True)])
def test_at_the_last_step_two_of_four_members_raise_the_alarm_but_not_one_of_two(
    make_job: Callable[..., Job], members: int, is_alarmed: bool
) -> None:
    halves = [row(1.0, scored=1), row(50.0, scored=1)] * (members // 2)
    assert watch_after(make_job("run.steps=20"), [row(1.0, scored=10)], halves).is_alarmed == is_alarmed


@pytest.mark.parametrize(("scored", "has_failed"), [(1, True), (10, False)])
def test_one_last_step_without_a_finite_loss_fails_unless_the_one_before_is_known(
    make_job: Callable[..., Job], scored: int, has_failed: bool
) -> None:
    watch = watch_after(make_job("run.steps=10"), [row(math.nan, failed=1, scored=scored)])
    assert watch.is_alarmed == has_failed


@pytest.mark.parametrize(("done", "goes_back"), [(4, True), (16, False)])
def test_finite_gradients_count_only_if_their_member_has_come_as_far(done: int, goes_back: bool) -> None:
    verdicts = {
        "a": Verdict(done=16, gradients="diverged", failing_since=13),
        "b": Verdict(done=done, gradients="finite"),
    }
    assert (after_alarm(verdicts, Leases, is_elastic=True) is not None) == goes_back


def test_only_an_order_takes_a_finished_model_back() -> None:
    finished = Verdict(history=Soundness.trusted(95), done=100)
    spiked = Verdict(history=Soundness(returns=Returns(targets=(85,), reached=100)))
    ordered = Verdict(history=Soundness(returns=Returns().after_order(10)))
    assert [*_deciding({"a": finished, "b": spiked}, ["a"])] == ["a"]
    assert [*_deciding({"a": finished, "b": ordered}, ["a"])] == ["a", "b"]
