"""PowerSGD against its algorithm on whole matrices, tall and wide, and its residuals."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch
from torch import Tensor

from mixing import harness
from mixing.compressed import assert_close, assert_same_bits, grads
from mixing.harness import Array, Problem, Setting, adamw, train
from shoal.core.state import Block
from shoal.mixing.all_reduce import AllReduce
from shoal.simulation.virtual.faults import Delay, Jitter
from shoal.systems.power_sgd import power_sgd
from shoal.worlds.seeds import generator

pytestmark = pytest.mark.system

LR = 0.1
SHAPES = {"a": (5, 7), "b": (9,), "c": (8, 3, 2), "d": (2, 2)}
SIZES = [35, 9, 48, 4]


@contextmanager
def matrices() -> Iterator[None]:
    """The harness with tall and wide matrices, a vector, and a matrix too small for factors."""
    with mock.patch.multiple(harness, SHAPES=SHAPES, D=sum(SIZES)):
        yield


def setting(rank: int, **changes: object) -> Setting:
    common = {"mixing": power_sgd.PowerSGD, "topology": None, "options": power_sgd.Options(rank=rank), "buckets": 4}
    return Setting(**{**common, **changes})  # type: ignore[arg-type]


def basis(P: Array) -> Array:
    return np.linalg.qr(P)[0]


def starts_of(rank: int) -> dict[str, Array]:
    """The Q that a run begins with, by the names of the blocks that the two matrices are alone in."""
    found = {}
    for number, (name, columns) in enumerate((("a", 7), ("c", 6))):
        key = f"block-{[3, 1][number]}"
        drawn = torch.randn(columns, rank, generator=generator(0, "power", key, 0))
        found[name] = torch.linalg.qr(drawn).Q.double().numpy()
    return found


def reference(problem: Problem, rank: int, steps: int) -> tuple[list[Array], Array]:
    """X(t), and the sum of the final residuals, [D]."""
    n, Q = problem.n, starts_of(rank)
    cuts = np.cumsum(SIZES)[:-1]
    x, E, out = problem.start(0), np.zeros((n, sum(SIZES))), []
    out.append(x)
    for t in range(steps):
        G = grads(problem, t, np.broadcast_to(x, (n, len(x))))
        total = []
        M, errors = G + E, np.zeros_like(E)
        for name, part, error in zip(SHAPES, np.split(M, cuts, axis=1), np.split(errors, cuts, axis=1), strict=True):
            if name not in Q:
                total.append(part.sum(0))
                continue
            mine = part.reshape(n, SHAPES[name][0], -1)
            P = basis(mine.sum(0) @ Q[name])
            Q[name] = mine.sum(0).T @ P
            total.append((P @ Q[name].T).reshape(-1))
            error[:] = part - total[-1] / n
        E = errors
        x = x - LR * np.concatenate(total) / n
        out.append(x)
    return out, E.sum(0)


@pytest.mark.quick_cases("2-1")
@pytest.mark.parametrize(("n", "rank"), [(2, 1), (5, 2), (3, 2)])
def test_it_is_the_algorithm(n: int, rank: int) -> None:
    with matrices():
        problem = Problem(n, seed=rank, equal_start=True)
        want, _ = reference(problem, rank, 4)
        run = train(problem, setting(rank, steps=4))
        assert_close(run.xs, want, 1e-11)
        for x in run.xs:
            assert np.array_equal(x, np.broadcast_to(x[0], x.shape))


def test_what_is_left_out_is_kept() -> None:
    """Applied + residual = all gradients."""
    with matrices():
        problem = Problem(3, equal_start=True)
        run = train(problem, setting(1, steps=5))
        wanted = sum(grads(problem, t, run.xs[t]).sum(0) for t in range(5))
        rows = [np.concatenate([_kept(tensors, name) for name in SHAPES]) for tensors, _ in run.saved]
        np.testing.assert_allclose((run.xs[0][0] - run.xs[-1][0]) * 3 / LR + sum(rows), wanted, atol=1e-10)


def _kept(tensors: dict[str, torch.Tensor], name: str) -> Array:
    found = tensors.get(f"mixing.{power_sgd.ERROR}/{name}")
    return np.zeros(int(np.prod(SHAPES[name]))) if found is None else found.numpy().reshape(-1)


def test_with_all_columns_it_is_all_reduce() -> None:
    with matrices():
        problem = Problem(4, equal_start=True)
        exact = train(problem, Setting(mixing=AllReduce, topology=None, optimizer=adamw, clip=1.0, steps=3)).xs
        assert_close(train(problem, setting(5, optimizer=adamw, clip=1.0, steps=3)).xs, exact, 1e-12)


def test_factors_go_on_where_they_were() -> None:
    """A gradient that stays: the power iteration finds its best approximation, which no fresh start finds at once."""

    class Constant(Problem):
        def terms(self, t: int, i: int) -> tuple[Array, Array]:
            return super().terms(0, i)

    with matrices():
        still = setting(1, steps=40, buckets=1, optimizer=lambda params, decay: torch.optim.SGD(params, lr=0.0))
        with mock.patch.object(power_sgd.PowerSGD, "_local_p", _forgetful):
            run = train(Constant(2, equal_start=True), still)
        rows = [np.concatenate([_kept(tensors, name) for name in SHAPES]) for tensors, _ in run.saved]
        problem = Problem(2, equal_start=True)
        G = grads(problem, 0, np.stack([problem.start(0)] * 2)).sum(0)
        for cut, shape in ((slice(0, 35), (5, 7)), (slice(44, 92), (8, 6))):
            M = G[cut].reshape(shape)
            values = np.linalg.svd(M, compute_uv=False)
            missing = np.linalg.norm(np.sum(rows, axis=0)[cut]) ** 2
            assert missing == pytest.approx((values[1:] ** 2).sum(), rel=1e-4)


_local_p = power_sgd.PowerSGD._local_p


def _forgetful(self: power_sgd.PowerSGD, block: Block, *pieces: list[power_sgd.MatrixSlice]) -> Tensor:
    """The real method without error feedback."""
    if power_sgd.ERROR in block.mixing_state:
        block.mixing_state[power_sgd.ERROR].zero_()
    return _local_p(self, block, *pieces)


def test_resumed_and_stormy_runs_have_the_same_bits() -> None:
    """The residual and the factors are in the checkpoint."""
    with matrices():
        problem, used = Problem(3, equal_start=True), setting(2, steps=5, buckets=2, optimizer=adamw, clip=2.0)
        whole = train(problem, used)
        first = train(problem, replace(used, steps=3))
        rest = train(problem, replace(used, first=3, steps=2, resume=first.saved))
        assert_same_bits([*first.xs[:-1], *rest.xs], whole.xs)
        jitter = Jitter(kind="exponential", spread=0.9)
        storm = {"fuzz": True, "network_seed": 1, "jitter": jitter, "faults": [Delay(0.3, 1)]}
        assert_same_bits(train(problem, replace(used, simulation=storm)).xs, whole.xs)


def test_an_infinite_gradient_is_skipped_by_all() -> None:
    with matrices():
        run = train(Problem(3, equal_start=True, broken={2: 1}), setting(1))
        assert np.array_equal(run.xs[3], run.xs[2]) and not np.array_equal(run.xs[4], run.xs[3])
        assert all(np.isfinite(x).all() for x in run.xs)
