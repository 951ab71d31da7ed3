"""A run whose loss stays far above its starting value is stopped, with the likely cause."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import pytest

from runtime.worker.networks import bigram
from runtime.worker.test_federated_run import simulate
from shoal import cluster as clusters
from shoal.errors import Diverged, UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.loop.divergence import DivergenceCheck, likely_cause
from shoal.runtime.step.meter import Tally

MakeJob = Callable[..., Job]
RUN = (bigram(), "run.steps=24", "run.eval_every=0", "run.sample=0", "batch={size=4, micro=2}", "schedule.warmup=0")


@pytest.mark.parametrize(
    ("losses", "targets", "stop"),
    [
        ([1.3] + [7.0] * 30, 100, 20),
        ([1.3] + [7.0] * 19 + [2.0] * 11 + [7.0] * 19, 100, None),
        ([1.3] + [7.0, 7.0, 7.0, 2.0] * 10, 100, 26),
        ([1.3] + [7.0] * 10 + [math.nan] + [7.0] * 10, 100, 21),
        ([0.01] + [1.9] * 30, 100, None),
        ([-10.0] + [5.0] * 30, 100, None),
        ([0.1] + [50.0] * 40, 1, None),
    ],
    ids=[
        "too high",
        "two spikes",
        "oscillating",
        "skipped step",
        "resumed at a low loss",
        "negative",
        "an easy first sample",
    ],
)
def test_only_a_lasting_rise_stops_a_run(
    make_job: MakeJob, losses: Sequence[float], targets: int, stop: int | None
) -> None:
    job = make_job()
    plan = planning.plan(job, clusters.local(1))
    check = DivergenceCheck()
    stopped = None
    for t, loss in enumerate(losses):
        try:
            check.observe(Tally(loss=loss * targets, weight=targets), t, "a", job, plan)
        except Diverged:
            stopped = t
            break
    assert stopped == stop


@pytest.mark.system
@pytest.mark.parametrize("elastic", [False, True])
def test_a_learning_rate_that_is_far_too_high_is_named(make_job: MakeJob, elastic: bool) -> None:
    settings = (*RUN, "optimizer.lr=30.0")
    with pytest.raises(Diverged, match=r"the loss began at 5\.\d+ .* the likely cause is optimizer\.lr = 30,"):
        simulate(make_job(*settings), 2, open=elastic)[0].or_raise()
    done, _ = simulate(make_job(*settings, "run.divergence_limit=0"), 2, open=elastic)
    assert {outcome.step for outcome in done.or_raise().outcomes.values()} == {24}


@pytest.mark.system
@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        (['mixing={name="zero-one-adam", codec="sign"}'], 'mixing.codec = "sign", or else optimizer.lr'),
        (['plan={name="even"}', 'compress={name="top-k"}'], 'compress.name = "top-k", or else optimizer.lr'),
        (['mixing={name="local-sgd"}'], 'too high for mixing.name = "local-sgd"'),
        (['mixing={name="federated", privacy={clip=1.0, noise=1.0, epsilon=9.0}}'], "the noise of mixing.privacy"),
    ],
    ids=["gradients", "activations", "local steps", "noise"],
)
def test_an_inexact_method_is_named_as_the_likely_cause(make_job: MakeJob, settings: list[str], cause: str) -> None:
    job = make_job(bigram(), 'optimizer={name="adamw"}', *settings)
    assert cause in likely_cause(job, planning.plan(job, clusters.local(2)))


def test_a_limit_below_the_start_is_refused(make_job: MakeJob) -> None:
    with pytest.raises(UserError, match=r"run\.divergence_limit.*more than 1"):
        make_job("run.divergence_limit=0.5")
