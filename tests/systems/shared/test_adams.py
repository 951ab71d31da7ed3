"""1-bit Adam and 0/1 Adam against their definitions on [n, D], with both residuals; schedules in closed form."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from itertools import takewhile
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError
from torch import nn

from mixing.compressed import STORM, DoubleSqueeze, assert_close, assert_same_bits, assert_same_if_cut, grads, state_of
from mixing.harness import Array, Problem, Setting, Trained, adamw, sgd, train
from mixing.test_timing import time_only
from shoal.errors import UserError
from shoal.systems.one_bit_adam import one_bit_adam
from shoal.systems.zero_one_adam import zero_one_adam
from shoal.systems.zero_one_adam.zero_one_adam import StepSet, sync_steps, variance_steps

pytestmark = pytest.mark.system

LR, DECAY, B1, B2, EPS = 0.05, 0.1, 0.9, 0.999, 1e-8


def one_bit(codec: str, **changes: Any) -> Setting:
    options = one_bit_adam.Options(codec=codec, freeze=changes.pop("freeze", 3))
    return Setting(mixing=one_bit_adam.OneBitAdam, topology=None, options=options, optimizer=adamw, **changes)


def zero_one(codec: str, chosen: dict[str, Any] | None = None, **changes: Any) -> Setting:
    chosen = chosen or {"freeze": 6, "kappa": 2, "double_every": 3, "longest": 4}
    options = zero_one_adam.Options(codec=codec, **chosen)
    return Setting(mixing=zero_one_adam.ZeroOneAdam, topology=None, options=options, optimizer=adamw, **changes)


def adam_reference(problem: Problem, steps: int) -> list[Array]:
    """Data-parallel AdamW without bias correction."""
    X, m, v = problem.starts(), 0.0, 0.0
    out = [X]
    for t in range(steps):
        g = grads(problem, t, X).mean(0)
        m, v = B1 * m + (1 - B1) * g, B2 * v + (1 - B2) * g**2
        X = X * (1 - LR * DECAY) - LR * m / (np.sqrt(v) + EPS)
        out.append(X)
    return out


@pytest.mark.quick_cases("1")
@pytest.mark.parametrize("n", [1, 5])
def test_without_loss_both_are_adam_without_bias_correction(n: int) -> None:
    """0/1 Adam that syncs losslessly at every step, and 1-bit Adam in its warm-up, are Adam without bias correction."""
    problem = Problem(n, seed=n, equal_start=True)
    want = adam_reference(problem, 4)
    always = zero_one("none", {"freeze": 100, "kappa": 100}, steps=4)
    assert_close(train(problem, always).xs, want, 1e-13)
    assert_close(train(problem, one_bit("sign", freeze=4, steps=4)).xs, want, 1e-13)


@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [2, 5])
@pytest.mark.parametrize("codec", ["sign", "top-k/0.5", "none"])
def test_one_bit_adam_is_its_definition(n: int, codec: str) -> None:
    problem = Problem(n, seed=n, equal_start=True)
    X, m, v, total = problem.starts(), np.zeros(14), np.zeros(14), DoubleSqueeze(codec, n, codec != "none")
    want = [X]
    for t in range(6):
        G = grads(problem, t, X)
        if t < 3:
            g = G.mean(0)
            m, v = B1 * m + (1 - B1) * g, B2 * v + (1 - B2) * g**2
        else:
            m = total(B1 * m + (1 - B1) * G) / n
        X = X * (1 - LR * DECAY) - LR * m / (np.sqrt(v) + EPS)
        want.append(X)
    run = train(problem, one_bit(codec, steps=6))
    assert_close(run.xs, want, 1e-11)
    for x in run.xs:
        assert np.array_equal(x, np.broadcast_to(x[0], x.shape))


@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [2, 5])
@pytest.mark.parametrize("codec", ["sign", "top-k/0.5", "none"])
def test_zero_one_adam_is_its_definition(n: int, codec: str) -> None:
    problem, steps = Problem(n, seed=n, equal_start=True), 13
    X = problem.starts()
    start, m, u, rates = X.copy(), np.zeros_like(X), np.zeros_like(X), 0.0
    v, total = np.zeros(14), DoubleSqueeze(codec, n, codec != "none")
    variance = set(variance_steps(2, 6))
    meetings = set(takewhile(lambda t: t < steps, sync_steps(6, 3, 4)))
    want = [X]
    for t in range(steps):
        G = grads(problem, t, X)
        if t in variance:
            v = B2 * v + (1 - B2) * G.mean(0) ** 2
        if t < 6:
            m = B1 * m + (1 - B1) * (G.mean(0) if t in variance else total(G) / n)
            start = X = X * (1 - LR * DECAY) - LR * m / (np.sqrt(v) + EPS)
            if t == 5:
                total = DoubleSqueeze(codec, n, codec != "none")
            want.append(X)
            continue
        m = B1 * m + (1 - B1) * G
        u, rates = u + LR * m, rates + LR
        if t in meetings:
            U = total(u) / n
            X = np.broadcast_to(start[0] * (1 - rates * DECAY) - U / (np.sqrt(v) + EPS), X.shape)
            m, u, start, rates = np.broadcast_to(U / rates, X.shape), np.zeros_like(X), X, 0.0
        else:
            X = X * (1 - LR * DECAY) - LR * m / (np.sqrt(v) + EPS)
        want.append(X)
    chosen = {"freeze": 6, "kappa": 2, "double_every": 3, "longest": 4}
    run = train(problem, zero_one(codec, chosen, steps=steps))
    assert_close(run.xs, want, 1e-11)
    for t in meetings:
        assert np.array_equal(run.xs[t + 1], np.broadcast_to(run.xs[t + 1][0], X.shape)), t
    assert any(not np.array_equal(x[0], x[1]) for x in run.xs)


@pytest.mark.parametrize("n", [2, 3, 5])
def test_zero_one_adam_sends_a_bit_per_element_and_dense_gradients_for_the_variance(n: int) -> None:
    """To the byte, over all workers. At a meeting each of n chunks goes to its owner from n - 1 others, and its sum
    back to them: a bit per element and a scale of 4 bytes. A variance step is a ring's 2 (n - 1) vectors instead."""
    simulation = time_only(zero_one("sign", buckets=1), n, steps=40, model=nn.Linear(96, 32, bias=False))
    meetings = [3, *range(5, 9), 9, 11, *range(13, 40, 4)]
    variance = [0, 1, 2, 4]
    elements = 96 * 32
    chunk = math.ceil(elements / n / 8) + 4
    sent = [s.args["bytes"] for trace in simulation.traces.values() for s in trace.spans if s.lane == "send"]
    assert sum(sent) == 2 * (n - 1) * (len(meetings) * n * chunk + len(variance) * 4 * elements)


def test_what_is_lost_is_in_the_memories() -> None:
    """Telescoping: sum of true momenta - sum of results = both residuals, over 6 rounds."""
    problem = Problem(3, equal_start=True)
    run = train(problem, one_bit("sign", freeze=2, steps=8, buckets=1, cluster={"bandwidth": 1e9}))
    kept = state_of(run, "error.worker").sum(0) + state_of(run, "error.server").sum(0)
    v = state_of(run, "adam.v")[0]
    told = wanted = np.zeros(14)
    m = None
    for t in range(8):
        G = grads(problem, t, run.xs[t])
        if t < 2:
            m = (1 - B1) * G.mean(0) if m is None else B1 * m + (1 - B1) * G.mean(0)
            continue
        assert m is not None
        wanted = wanted + (B1 * m + (1 - B1) * G).sum(0)
        m = (run.xs[t][0] * (1 - LR * DECAY) - run.xs[t + 1][0]) / LR * (np.sqrt(v) + EPS)
        told = told + 3 * m
    np.testing.assert_allclose(told + kept, wanted, atol=1e-10)


@pytest.mark.parametrize(
    ("kappa", "freeze", "want"),
    [(3, 20, [0, 1, 2, 3, 5, 7, 9, 13, 17]), (1, 10, [0, 1, 3, 7]), (16, 5, [0, 1, 2, 3, 4]), (2, 1, [0])],
)
def test_variance_steps_double_their_interval_every_kappa(kappa: int, freeze: int, want: list[int]) -> None:
    assert list(variance_steps(kappa, freeze)) == want


def test_meetings_become_rarer_after_the_freeze() -> None:
    some = takewhile(lambda t: t < 40, sync_steps(4, 8, 4))
    assert list(some) == [0, 1, 2, 3, *range(4, 12), *range(12, 20, 2), *range(20, 40, 4)]


def test_steps_are_asked_in_order_by_many_blocks() -> None:
    def some() -> Iterator[int]:
        yield from (0, 2, 3, 7)

    steps = StepSet(some())
    assert [t for t in range(10) for _ in range(3) if t in steps] == [0, 0, 0, 2, 2, 2, 3, 3, 3, 7, 7, 7]
    assert [t for t in range(5, 10) if t in StepSet(some())] == [7]


SETTINGS = [
    one_bit("sign", steps=7, clip=2.0),
    zero_one("sign", {"freeze": 2, "longest": 3, "double_every": 1}, steps=9, clip=2.0),
]


@pytest.mark.parametrize("setting", SETTINGS, ids=["one-bit", "zero-one"])
def test_resumed_settled_and_stormy_runs_have_the_same_bits(setting: Setting) -> None:
    """Resuming in the middle of an interval restores u, the sum of rates and both residuals."""
    problem = Problem(3, equal_start=True)
    whole = train(problem, setting).xs
    assert_same_if_cut(problem, setting, (2, 5), whole)
    assert_same_bits(train(problem, replace(setting, simulation=STORM, settle_each_step=True)).xs, whole)


@pytest.mark.each_value_once
@pytest.mark.parametrize("setting", SETTINGS, ids=["one-bit", "zero-one"])
@pytest.mark.parametrize("broken", [{1: 0}, {4: 2}])
def test_an_infinite_gradient_does_not_spread(setting: Setting, broken: dict[int, int]) -> None:
    run: Trained = train(Problem(3, equal_start=True, broken=broken), replace(setting, buckets=1))
    assert all(np.isfinite(x).all() for x in run.xs)
    assert np.isfinite(state_of(run, "error.worker")).all()


def test_elements_without_a_gradient_stay() -> None:
    """A sign cannot be zero, so an element whose variance is 0 would move by lr · scale / eps."""

    class Dead(Problem):
        def terms(self, t: int, i: int) -> tuple[Array, Array]:
            h, c = super().terms(t, i)
            h[7:9] = 0.0
            return h, c

        def start(self, i: int) -> Array:
            x = super().start(i)
            x[7:9] = 0.0  # where the gradient of cos is zero, too
            return x

    for setting in SETTINGS:
        run = train(Dead(3, equal_start=True), replace(setting, buckets=1))
        assert all((x[:, 7:9] == 0).all() for x in run.xs) and np.abs(run.xs[-1]).max() < 10
        assert (state_of(run, "error.worker")[:, 7:9] == 0).all()


def test_what_does_not_fit_is_refused_with_the_reason() -> None:
    with pytest.raises(ValidationError, match="error feedback would diverge"):
        one_bit_adam.Options(codec="random-k/0.1")
    with pytest.raises(UserError, match=r"optimizer.name.*adamw"):
        train(Problem(2, equal_start=True), replace(one_bit("sign"), optimizer=sgd))
