"""Delayed gradient averaging: all agree one step late, and each worker is a step ahead by its own gradient."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

import reference
from mixing.compressed import assert_close, assert_same_bits, assert_same_however_it_runs
from mixing.harness import FLOPS, Array, Problem, Setting, adamw, sgd, train
from mixing.test_timing import time_only
from shoal.core.state import Block
from shoal.mixing.none import Alone
from shoal.systems.delayed_gradient_averaging import far_all_reduce
from shoal.systems.delayed_gradient_averaging.delayed_gradient_averaging import DelayedGradientAveraging, Options
from soak import some

pytestmark = pytest.mark.system

SETTING = Setting(mixing=DelayedGradientAveraging, topology=None, steps=5)
OPTIMIZERS = [(sgd, reference.SGD(), 0.1), (adamw, reference.AdamW(weight_decay=0.1), 0.05)]


def expected(
    problem: Problem,
    agreed: reference.Optimizer,
    rates: Sequence[float],
    samples: Sequence[float],
    clip: float = np.inf,
) -> list[Array]:
    """X(0), X(1), …: y follows the mean gradients, and every x_i is one trial step ahead of it."""

    def factor(g: Array) -> float:
        return min(1.0, clip / (float(np.linalg.norm(g)) + 1e-6))

    y, X, mean = problem.start(0), problem.starts(), None
    states = [X]
    for t, lr in enumerate(rates):
        G = np.stack([problem.gradient(t, i, x) for i, x in enumerate(X)])
        if mean is not None:
            y = agreed.step(y, factor(mean) * mean, rates[t - 1])
        ahead = [factor(g if mean is None else mean) * g for g in G]
        X = np.stack([copy.deepcopy(agreed).step(y, g, lr) for g in ahead])
        mean = np.average(G, axis=0, weights=samples)
        states.append(X)
    return states


@pytest.mark.quick_cases("3-1")
@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [1, 2, 3, 5])
@pytest.mark.parametrize("buckets", [3, 1])
def test_every_worker_is_one_trial_step_ahead_of_what_all_agree_on(n: int, buckets: int) -> None:
    samples = [float(1 + i % 3) for i in range(n)]
    for seed, (factory, optimizer, lr) in enumerate(OPTIMIZERS):
        problem = Problem(n, seed, equal_start=True)
        run = train(problem, replace(SETTING, optimizer=factory, buckets=buckets, weights=samples))
        assert_close(run.xs, expected(problem, copy.deepcopy(optimizer), [lr] * 5, samples), 1e-10)


@pytest.mark.parametrize(("late", "behind"), [(0.2, "a"), (0.5, "ab"), (1.0, "abc")])
def test_the_rest_of_the_model_is_plain_all_reduce(late: float, behind: str) -> None:
    """The harness' parameters a, b and c have 6, 4 and 4 elements; the first one's gradient is there last."""
    problem, lr, held = Problem(3, equal_start=True), 0.1, np.repeat([name in behind for name in "abc"], [6, 4, 4])
    y, X, mean = problem.start(0), problem.starts(), np.zeros(14)
    want = [X]
    for t in range(5):
        G = np.stack([problem.gradient(t, i, x) for i, x in enumerate(X)])
        fresh, mean = np.where(held, mean, G.mean(axis=0)), G.mean(axis=0)
        y = y - lr * fresh
        X = y - lr * np.where(held, G, 0.0)
        want.append(X)
    assert_close(train(problem, replace(SETTING, options=Options(late=late), buckets=3)).xs, want, 1e-10)


def test_far_all_reduce_is_the_same_with_other_defaults() -> None:
    """Without a plan to set the share, all parameters are delayed."""
    problem, near = Problem(2, equal_start=True), replace(SETTING, steps=3)
    far = replace(near, mixing=far_all_reduce.strategy)
    want = train(problem, replace(near, options=Options(codec="int4"))).xs
    assert_same_bits(train(problem, replace(far, options=far_all_reduce.Options())).xs, want)
    assert_same_bits(train(problem, far).xs, want)
    chosen = {"late": 0.2, "codec": "int8/4"}
    want = train(problem, replace(near, options=Options(**chosen))).xs
    assert_same_bits(train(problem, replace(far, options=far_all_reduce.Options(**chosen))).xs, want)


def test_what_is_not_late_is_equal_everywhere_though_steps_are_clipped() -> None:
    """Also in the first step, when delayed buckets have no mean gradient and the local ones differ."""
    problem = Problem(3, equal_start=True)
    for x in train(problem, replace(SETTING, options=Options(late=0.2), clip=0.3, optimizer=adamw)).xs:
        assert np.array_equal(x[:, 6:], np.broadcast_to(x[0, 6:], (3, 8)))


def test_with_sgd_it_is_the_papers_rule() -> None:
    """x_i(t+1) = x_i(t) - lr (g_i(t) - g_i(t-1) + mean g(t-1))."""
    for seed in some(range(5), 1):
        problem = Problem(4, seed, equal_start=True)
        xs = train(problem, SETTING).xs
        G = [np.stack([problem.gradient(t, i, x) for i, x in enumerate(X)]) for t, X in enumerate(xs[:-1])]
        for t in range(1, 5):
            np.testing.assert_allclose(xs[t + 1], xs[t] - 0.1 * (G[t] - G[t - 1] + G[t - 1].mean(axis=0)), atol=1e-12)


@dataclass(frozen=True)
class Alike(Problem):
    """All workers have the samples of the first."""

    def terms(self, t: int, i: int) -> tuple[Array, Array]:
        return super().terms(t, 0)


class Warming(DelayedGradientAveraging):
    """The learning rate changes with every step, as a schedule's does."""

    async def update(self, block: Block, t: int) -> None:
        block.lr = RATES[t]
        await super().update(block, t)


RATES = [0.02, 0.04, 0.06, 0.08, 0.1, 0.07, 0.04, 0.01]


@pytest.mark.parametrize(("factory", "optimizer"), [entry[:2] for entry in OPTIMIZERS])
def test_workers_with_the_same_samples_do_what_one_process_does(factory: Any, optimizer: reference.Optimizer) -> None:
    """The delayed mean then equals the gradient that every worker has already applied."""
    problem, alone = Alike(3, equal_start=True), copy.deepcopy(optimizer)
    x = problem.start(0)
    want = [x]
    for t, lr in enumerate(RATES):
        x = alone.step(x, problem.gradient(t, 0, x), lr)
        want.append(x)
    run = train(problem, replace(SETTING, mixing=Warming, optimizer=factory, steps=len(RATES), buckets=1))
    assert_close(run.xs, [np.broadcast_to(x, (3, len(x))) for x in want], 1e-10)


def test_clipping_is_by_the_norm_of_the_last_mean_gradient() -> None:
    """Before the first mean, by the norm of the local gradient."""
    problem = Problem(3, equal_start=True)
    run = train(problem, replace(SETTING, clip=0.7))
    assert_close(run.xs, expected(problem, reference.SGD(), [0.1] * 5, [1.0] * 3, clip=0.7), 1e-10)


def test_nobody_waits_for_a_sum_that_is_shorter_than_a_step() -> None:
    def pace(mixing: Any, latency: float) -> float:
        cluster = {"latency": latency, "bandwidth": 1e6}
        long, short = (time_only(replace(SETTING, mixing=mixing, cluster=cluster), steps=steps) for steps in (12, 4))
        return (long.now - short.now) / 8

    alone = pace(Alone, 0.01)
    assert alone == pytest.approx(FLOPS / 1e9, rel=0.02)
    assert pace(DelayedGradientAveraging, 0.01) == pytest.approx(alone, rel=0.02)  # two latencies are 20 of 30 ms
    assert pace(DelayedGradientAveraging, 0.03) == pytest.approx(0.06, rel=0.05)  # and 60 ms are longer than a step


def test_resumed_settled_and_stormy_runs_have_the_same_bits() -> None:
    for options in (Options(), Options(codec="int8/4"), Options(late=0.3)):
        problem = Problem(3, equal_start=True)
        setting = replace(SETTING, optimizer=adamw, clip=2.0, options=options, buckets=2 if options.late < 1 else 1)
        assert_same_however_it_runs(problem, setting)


@pytest.mark.parametrize("step", [0, 2])
def test_an_infinite_gradient_moves_nobody(step: int) -> None:
    """Its worker does not step ahead with it, and one step later all skip the sum that contains it."""
    run = train(Problem(3, equal_start=True, broken={step: 1}), SETTING)
    assert all(np.isfinite(x).all() for x in run.xs)
    events = [e for trace in run.simulation.traces.values() for e in trace.events if e.kind == "nonfinite"]
    refused = [(event.fields["step"], event.fields["mine"]) for event in events]
    assert [at for at, _ in refused].count(step + 1) == 3 and sum(mine for at, mine in refused if at == step + 1) == 1
    stood = [t for t, (a, b) in enumerate(pairwise(run.xs)) if np.array_equal(a[1], b[1])]
    assert stood == ([0, 1] if step == 0 else [3])
