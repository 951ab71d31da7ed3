"""Compressed all-reduce and gossip, and DeepSqueeze: recurrences on [n, D], means and residuals."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

from mixing.compressed import (
    DoubleSqueeze,
    assert_close,
    assert_same_bits,
    assert_same_however_it_runs,
    grads,
    lossy,
    state_of,
    weights_of_step,
)
from mixing.harness import Problem, Setting, adamw, train
from shoal.mixing import _two_hops, all_reduce, gossip
from shoal.systems.deep_squeeze import deep_squeeze

pytestmark = pytest.mark.system

LR = 0.1
TOPOLOGIES = ["ring", "complete", "one-peer-exponential", "alternating-exponential-ring"]
ERRORS = ["error.worker", "error.server"]


@pytest.mark.quick_cases("sign-True-2")
@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [2, 5])
@pytest.mark.parametrize(
    ("codec", "feedback"), [("sign", True), ("top-k/0.5", True), ("int8/4", False), ("fp16", True), ("fp16", False)]
)
def test_all_reduce_in_a_codec_is_double_squeeze(n: int, codec: str, feedback: bool) -> None:
    problem = Problem(n, equal_start=True)
    options = all_reduce.Options(codec=codec, feedback=feedback)
    run = train(problem, Setting(mixing=all_reduce.AllReduce, topology=None, options=options, steps=4))
    total, want = DoubleSqueeze(codec, n, feedback), [problem.starts()]
    for t in range(4):
        want.append(want[-1] - LR * total(grads(problem, t, want[-1])) / n)
    assert_close(run.xs, want)
    for x in run.xs:
        assert np.array_equal(x, np.broadcast_to(x[0], x.shape))


@pytest.mark.parametrize("codec", ["sign", "top-k/0.25", "random-k/0.4/plain", "int4/4"])
def test_memories_telescope(codec: str) -> None:
    """The sum of all gradients has been applied or is in a residual; with plain SGD, x shows what was applied."""
    problem = Problem(3, equal_start=True)
    setting = Setting(mixing=all_reduce.AllReduce, topology=None, options=all_reduce.Options(codec=codec), steps=5)
    run = train(problem, setting)
    wanted = sum(grads(problem, t, run.xs[t]).sum(0) for t in range(5))
    arrived = (run.xs[0][0] - run.xs[-1][0]) * 3 / LR
    kept = sum(state_of(run, name).sum(0) for name in ERRORS)
    np.testing.assert_allclose(arrived + kept, wanted, atol=1e-11)


@pytest.mark.parametrize("codec", ["int4/2", "int8/1"])
def test_in_pieces_a_sum_has_the_same_bits(codec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last piece of a chunk may be shorter than the others, and so may the last chunk."""
    options = all_reduce.Options(codec=codec)
    setting = Setting(mixing=all_reduce.AllReduce, topology=None, options=options, steps=2, clip=1.0)
    for n in (2, 3, 4):
        problem = Problem(n, equal_start=True)
        whole = train(problem, setting)
        with monkeypatch.context() as patch:
            patch.setattr(_two_hops, "LEAST_PIECE", 1)
            pieces = train(problem, setting)
        assert_same_bits(pieces.xs, whole.xs)
        sent = [sum(span.lane == "send" for span in run.simulation.traces["p0000"].spans) for run in (pieces, whole)]
        assert sent[0] >= 2 * sent[1]


def test_without_loss_it_is_all_reduce_to_the_bit() -> None:
    problem = Problem(4, equal_start=True)
    setting = Setting(mixing=all_reduce.AllReduce, topology=None, optimizer=adamw, clip=1.0, steps=3)
    want = train(problem, setting).xs
    lossless = [all_reduce.Options(codec="none"), all_reduce.Options(codec="none", feedback=False)]
    for options in lossless:
        assert_same_bits(train(problem, replace(setting, options=options)).xs, want)


def test_weights_of_unequal_shares_are_exact() -> None:
    """Sums are in half precision, but sample counts are exact; one worker has no samples."""
    problem, samples = Problem(3, equal_start=True), [1.0, 2.0, 0.0]
    setting = Setting(mixing=all_reduce.AllReduce, topology=None, weights=samples, steps=3)
    exact = train(problem, setting).xs
    half = train(problem, replace(setting, options=all_reduce.Options(codec="fp16"))).xs
    assert_close(half, exact, 2e-3)
    assert not np.array_equal(half[-1], exact[-1])


def test_an_infinite_gradient_is_skipped_by_all_and_poisons_no_memory() -> None:
    for codec in ("sign", "top-k/0.5", "int8/4"):
        problem = Problem(3, equal_start=True, broken={2: 1})
        options = all_reduce.Options(codec=codec)
        run = train(problem, Setting(mixing=all_reduce.AllReduce, topology=None, options=options, steps=4, buckets=1))
        assert np.array_equal(run.xs[3], run.xs[2]) and not np.array_equal(run.xs[4], run.xs[3])
        assert all(np.isfinite(state_of(run, name)).all() for name in ERRORS)


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_gossip_in_a_codec_is_its_recurrence(topology: str) -> None:
    """x_i + sum_j W_ij (C(x_j) - C(x_i)) - lr g_i, so compression does not move the workers' mean."""
    for seed, (n, codec) in enumerate([(2, "fp16"), (5, "int8/4")]):
        problem, C = Problem(n, seed), lossy(codec)
        options = gossip.Options(codec=codec)
        setting = Setting(topology=topology, island_size=2, options=options, steps=4)
        xs, W = train(problem, setting).xs, weights_of_step(setting, n)
        want = [problem.starts()]
        for t in range(4):
            X = want[-1]
            want.append(X + W(t) @ C(X) - C(X) - LR * grads(problem, t, X))
        assert_close(xs, want)
        for t, (now, then) in enumerate(pairwise(xs)):
            np.testing.assert_allclose(then.mean(0), now.mean(0) - LR * grads(problem, t, now).mean(0), atol=1e-13)


@pytest.mark.parametrize(("topology", "n"), [("ring", 5), ("complete", 2), ("one-peer-exponential", 4)])
def test_deep_squeeze_is_its_recurrence(topology: str, n: int) -> None:
    for seed, (codec, eta) in enumerate([("int8/4", 1.0), ("sign", 0.2), ("top-k/0.5", 0.3), ("none", 1.0)]):
        problem, C = Problem(n, seed), lossy(codec)
        options = deep_squeeze.Options(codec=codec, eta=eta)
        setting = Setting(mixing=deep_squeeze.DeepSqueeze, options=options, topology=topology, steps=4)
        run, W = train(problem, setting), weights_of_step(setting, n)
        X, E = problem.starts(), np.zeros((n, 14))
        want = [X]
        for t in range(4):
            X = X - LR * grads(problem, t, X)
            told = C(X + E)
            mixing = (W(t) < 1 - 1e-9).any(axis=1) & (np.diag(W(t)) < 1)  # workers with a neighbour
            E = np.where(mixing[:, None], X + E - told, E)
            X = X + eta * (W(t) @ told - told)
            want.append(X)
        assert_close(run.xs, want)
        for t, (now, then) in enumerate(pairwise(run.xs)):
            np.testing.assert_allclose(then.mean(0), now.mean(0) - LR * grads(problem, t, now).mean(0), atol=1e-12)
        np.testing.assert_allclose(state_of(run, deep_squeeze.RESIDUAL), E, atol=1e-12)


def mixings() -> dict[str, dict[str, Any]]:
    return {
        "all-reduce": {"mixing": all_reduce.AllReduce, "topology": None, "options": all_reduce.Options(codec="sign")},
        "gossip": {"topology": "ring", "options": gossip.Options(codec="int8/4")},
        "deep-squeeze": {
            "mixing": deep_squeeze.DeepSqueeze,
            "options": deep_squeeze.Options(codec="random-k/0.5/plain", eta=0.3),
        },
    }


@pytest.mark.parametrize("name", mixings())
def test_resumed_settled_and_stormy_runs_have_the_same_bits(name: str) -> None:
    setting = Setting(**mixings()[name], optimizer=adamw, steps=5, clip=2.0)
    assert_same_however_it_runs(Problem(3 if name == "all-reduce" else 4, equal_start=True), setting)


def test_codecs_that_cannot_work_are_refused_with_the_reason() -> None:
    for options, why in (
        (lambda: all_reduce.Options(codec="random-k/0.01"), "error feedback would diverge"),
        (lambda: gossip.Options(codec="top-k/0.01"), "the parameters themselves"),
        (lambda: gossip.Options(codec="sign"), "the parameters themselves"),
        (lambda: deep_squeeze.Options(codec="random-k/0.01"), "error feedback would diverge"),
    ):
        with pytest.raises(ValidationError, match=why):
            options()
    all_reduce.Options(codec="random-k/0.01", feedback=False)
