"""SparseLoCo against its recurrence, and the bound on its residual."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

import reference
from mixing.compressed import SLICES, assert_close, assert_same_however_it_runs, lossy, state_of
from mixing.harness import Array, D, Problem, Setting, adamw, train
from mixing.test_timing import spans, time_only
from shoal.systems.local_sgd import local_sgd
from shoal.systems.sparse_loco import sparse_loco

pytestmark = pytest.mark.system

SIGNS = "top-signs/2/8"


def setting(**options: Any) -> Setting:
    chosen = sparse_loco.Options(**{"period": 3, "codec": SIGNS, **options})
    return Setting(mixing=sparse_loco.strategy, options=chosen, topology=None, steps=10, optimizer=adamw)


def by_its_algorithm(problem: Problem, s: Setting) -> tuple[list[Array], Array]:
    """X(0), X(1), … and each worker's final residual."""
    o = s.options
    assert isinstance(o, sparse_loco.Options)
    optimizers = [reference.AdamW(weight_decay=0.1) for _ in range(problem.n)]
    C, theta, m, memory = lossy(o.codec), problem.start(0), np.zeros(D), np.zeros((problem.n, D))
    xs = [problem.starts()]
    for t in range(s.steps):
        now = np.stack([optimizers[i].step(x, problem.gradient(t, i, x), 0.05) for i, x in enumerate(xs[-1])])
        if t % o.period == o.period - 1:
            memory = o.decay * memory + theta - now
            said = C(memory)
            memory = memory - said
            many = problem.n if o.over == "workers" else np.maximum(1, (said != 0).sum(0))
            m = o.outer_momentum * m + said.sum(0) / many
            theta = theta - o.outer_lr * m
            now = np.broadcast_to(theta, now.shape)
        xs.append(now)
    return xs, memory


@pytest.mark.quick_cases("options0-1")
@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [1, 2, 5])
@pytest.mark.parametrize(
    "options", [{}, {"over": "workers"}, {"decay": 0.5, "outer_lr": 0.65}, {"outer_momentum": 0.3, "nesterov": False}]
)
def test_it_is_its_algorithm(n: int, options: dict[str, Any]) -> None:
    problem, s = Problem(n, seed=n, equal_start=True), setting(**options)
    run = train(problem, s)
    xs, memory = by_its_algorithm(problem, s)
    assert_close(run.xs, xs)
    np.testing.assert_allclose(state_of(run, "sparse-loco.memory"), memory, rtol=0, atol=1e-12)
    for x in run.xs[3::3]:
        assert np.array_equal(x, np.broadcast_to(x[0], x.shape))


def test_without_loss_and_memory_it_is_local_sgd() -> None:
    problem = Problem(3, equal_start=True)
    local = Setting(mixing=local_sgd.strategy, options=local_sgd.Options(period=3), topology=None, optimizer=adamw)
    assert_close(train(problem, setting(codec="none", decay=0.0)).xs[:7], train(problem, local).xs)


def test_what_always_drifts_is_sent_in_the_end() -> None:
    """Of eight elements one is sent in a round; the smallest drift grows to 1 / (1 - decay) of itself at most."""
    drift, memory, sent = torch.arange(1.0, 9.0), torch.zeros(8), torch.zeros(8)
    C = lossy("top-signs/1/8", SLICES)
    for _ in range(200):
        memory = 0.95 * memory + drift
        said = torch.from_numpy(C(np.pad(memory.double().numpy(), (0, D - 8)))[:8]).float()
        memory, sent = memory - said, sent + said
    assert (sent > 0).all()


def test_it_may_be_cut_settled_stormed_and_timed() -> None:
    problem, s = Problem(3, seed=3, equal_start=True), replace(setting(period=2, overlap=1, fragments=2), steps=6)
    whole = assert_same_however_it_runs(problem, s)
    assert spans(time_only(s, problem.n, s.steps)) == spans(whole.simulation)
