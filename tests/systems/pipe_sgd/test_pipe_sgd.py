"""Pipe-SGD is all-reduce whose gradients are one step old, and waits for the network only if that is slower."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

import reference
from mixing.compressed import DoubleSqueeze, assert_close, assert_same_however_it_runs, grads
from mixing.harness import FLOPS, Array, Problem, Setting, adamw, sgd, train
from mixing.test_timing import time_only
from shoal.mixing.all_reduce import AllReduce
from shoal.mixing.none import Alone
from shoal.systems.pipe_sgd import pipe_sgd

pytestmark = pytest.mark.system

SETTING = Setting(mixing=pipe_sgd.PipeSGD, topology=None, steps=5)


def expected(problem: Problem, optimizer: reference.Optimizer, lr: float, samples: list[float], steps: int) -> Any:
    """x(0), x(0), x(2), …: each step with the mean gradient of the one before."""
    x = problem.start(0)
    states, before = [x], None
    for t in range(steps):
        gradient = np.average([problem.gradient(t, i, x) for i in range(problem.n)], axis=0, weights=samples)
        if before is not None:
            x = optimizer.step(x, before, lr)
        before = gradient
        states.append(x)
    return states


@pytest.mark.quick_cases("3-1")
@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [1, 2, 3, 5])
@pytest.mark.parametrize("buckets", [3, 1])
def test_every_step_is_done_with_the_mean_gradient_of_the_one_before(n: int, buckets: int) -> None:
    samples = [float(1 + i % 3) for i in range(n)]
    for seed, (factory, optimizer, lr) in enumerate(
        [(sgd, reference.SGD(), 0.1), (adamw, reference.AdamW(weight_decay=0.1), 0.05)]
    ):
        problem = Problem(n, seed, equal_start=True)
        run = train(problem, replace(SETTING, optimizer=factory, buckets=buckets, weights=samples))
        assert_close(run.xs, expected(problem, optimizer, lr, samples, 5), 1e-10)
        for x in run.xs:
            assert np.array_equal(x, np.broadcast_to(x[0], x.shape))


@pytest.mark.parametrize("codec", ["sign", "int8/4"])
def test_in_a_codec_the_sums_are_double_squeezes(codec: str) -> None:
    problem = Problem(3, equal_start=True)
    run = train(problem, replace(SETTING, options=pipe_sgd.Options(codec=codec)))
    total, want, before = DoubleSqueeze(codec, 3, True), [problem.starts()], None
    for t in range(5):
        x = want[-1]
        after = x if before is None else x - 0.1 * before / 3
        before = total(grads(problem, t, x))
        want.append(after)
    assert_close(run.xs, want)


def test_nobody_waits_for_a_sum_that_is_shorter_than_a_step() -> None:
    """A step takes the longer of its computation and the sum of the one before; all-reduce takes nearly both."""

    def pace(mixing: Any, bandwidth: float) -> float:
        cluster = {"latency": 0.001, "bandwidth": bandwidth}
        long, short = (time_only(replace(SETTING, mixing=mixing, cluster=cluster), steps=steps) for steps in (12, 4))
        return (long.now - short.now) / 8

    alone, hidden, waits = (pace(mixing, 2e4) for mixing in (Alone, pipe_sgd.PipeSGD, AllReduce))
    assert alone == pytest.approx(FLOPS / 1e9, rel=0.02)
    assert hidden == pytest.approx(alone, rel=0.02) and waits > 1.3 * alone
    together = pace(AllReduce, 1e3)  # its sum starts when the gradient is complete, a little before the step's end
    assert together - alone <= pace(pipe_sgd.PipeSGD, 1e3) <= together - 0.6 * alone


def test_resumed_settled_and_stormy_runs_have_the_same_bits() -> None:
    for buckets, options in ((2, pipe_sgd.Options()), (1, pipe_sgd.Options(codec="int8/4"))):
        problem = Problem(3, equal_start=True)
        setting = replace(SETTING, optimizer=adamw, clip=2.0, options=options, buckets=buckets)
        assert_same_however_it_runs(problem, setting)


def test_one_peers_infinite_gradient_is_skipped_by_all_one_step_later() -> None:
    """The log names the worker at fault, although its gradient is finite again by then."""
    run = train(Problem(3, equal_start=True, broken={2: 1}), SETTING)
    stood = [t for t, (a, b) in enumerate(pairwise(run.xs)) if np.array_equal(a, b)]
    assert stood == [0, 3] and all(np.isfinite(x).all() for x in run.xs)
    events = [e for trace in run.simulation.traces.values() for e in trace.events if e.kind == "nonfinite"]
    assert [event.fields for event in events] == [{"step": 3, "mine": i == 1} for i in range(3)]


def test_clipping_is_by_the_norm_of_the_mean_gradient() -> None:
    problem, clip = Problem(3, equal_start=True), 0.7

    class Clipped(reference.SGD):
        def step(self, x: Array, g: Array, lr: float) -> Array:
            return super().step(x, g * min(1.0, clip / (np.linalg.norm(g) + 1e-6)), lr)

    assert_close(train(problem, replace(SETTING, clip=clip)).xs, expected(problem, Clipped(), 0.1, [1.0] * 3, 5), 1e-10)
