"""Lazy all-reduce changes no bit; sparse steps are their definition, lose nothing, and starve no chunk."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

import reference
from mixing.compressed import SLICES, STORM, assert_close, assert_same_bits, assert_same_if_cut, grads, state_of
from mixing.harness import SHAPES, Array, Problem, Setting, adamw, train
from mixing.test_timing import spans, time_only
from shoal.systems.gradient_flow import gradient_flow

pytestmark = pytest.mark.system

LR, MOMENTUM = 0.1, 0.9


def momentum(params: Any, decay: bool) -> torch.optim.Optimizer:
    return torch.optim.SGD(params, lr=LR, momentum=MOMENTUM, weight_decay=0.05)


def flow(chosen: dict[str, Any] | None = None, **changes: Any) -> Setting:
    options = gradient_flow.Options(**(chosen or {}))
    common = {"mixing": gradient_flow.GradientFlow, "topology": None, "options": options, "optimizer": momentum}
    return Setting(**{**common, "buckets": 3, **changes})


def messages(run: Any, kind: str = "reduce") -> int:
    return sum(span.lane == "send" and span.name == kind for span in run.simulation.traces["p0000"].spans)


@pytest.mark.quick_cases("2")
@pytest.mark.parametrize("n", [2, 5])
def test_neither_theta_nor_bucket_size_changes_a_bit(n: int) -> None:
    """From one byte to infinity; the number of all-reduces is that of the fused plan."""
    problem = Problem(n, equal_start=True)
    want = train(problem, flow({"theta": 1}, clip=1.0, optimizer=adamw, steps=2))
    assert messages(want) == 2 * 3 * 2 * (n - 1)  # 2 steps, 3 blocks, there and back
    for theta, fused in ((100, 2), (1 << 30, 1)):
        run = train(problem, flow({"theta": theta}, clip=1.0, optimizer=adamw, steps=2))
        assert_same_bits(run.xs, want.xs)
        assert messages(run) == 2 * fused * 2 * (n - 1)
    assert_same_bits(train(problem, flow({"theta": 1}, optimizer=adamw, steps=2, buckets=1)).xs,
                     train(problem, flow({"theta": 1}, optimizer=adamw, steps=2)).xs)  # fmt: skip


def test_it_is_one_process_on_the_joined_batch() -> None:
    samples = [1.0, 3.0, 0.0]
    problem = Problem(3, equal_start=True)
    want = reference.all_reduce(
        problem.start(0),
        problem.gradient,
        reference.AdamW(weight_decay=0.1),
        lr=lambda t: 0.05,
        steps=6,
        samples=samples,
    )
    assert_close(train(problem, flow({"theta": 100}, optimizer=adamw, weights=samples)).xs, want, 1e-10)


@pytest.mark.parametrize("optimizer", [momentum, adamw])
def test_all_chunks_are_the_dense_run_to_the_bit(optimizer: Any) -> None:
    problem = Problem(3, equal_start=True)
    dense = train(problem, flow(optimizer=optimizer, steps=3)).xs
    for chosen in ({"keep": 0.999, "chunk": 3}, {"keep": 0.2, "chunk": 2, "dense": 3}):
        assert_same_bits(train(problem, flow(chosen, optimizer=optimizer, steps=3)).xs, dense)


CHUNK, KEEP = 3, 0.4
PLACES = [  # the chunks of the padded blocks c, b, a, which is the order in which they become ready, within x
    list(range(s.start + k, min(s.start + k + CHUNK, s.stop))) for s in SLICES[::-1] for k in range(0, 8, CHUNK)
]


def definition(problem: Problem, steps: int, dense: int) -> Iterator[tuple[Array, Array, list[int]]]:
    """(x, histories [n, D], the chunks sent) after each step: SGD with momentum on the chunks that were sent."""
    n, x, H, m = problem.n, problem.start(0), np.zeros((problem.n, 14)), np.zeros(14)
    count = round(KEEP * len(PLACES))
    for t in range(steps):
        G = grads(problem, t, np.broadcast_to(x, (n, 14)))
        norms = [float(np.abs(H[:, place]).sum()) for place in PLACES]
        order = sorted(range(len(PLACES)), key=lambda c: (-np.float32(norms[c]), (c - t * count) % len(PLACES)))
        sent = list(range(len(PLACES))) if t < dense else sorted(order[:count])
        where = np.array(sorted(i for c in sent for i in PLACES[c]), dtype=int)
        H = H + G
        g = H[:, where].sum(0) / n + 0.05 * x[where]
        m[where] = MOMENTUM * m[where] + g
        x = x.copy()
        x[where] -= LR * m[where]
        H[:, where] = 0.0
        yield x, H, sent


@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.parametrize("dense", [0, 3])
def test_sparse_steps_are_their_definition(n: int, dense: int) -> None:
    """Momentum and weight decay act on what arrived; unsent chunks keep value and momentum."""
    problem = Problem(n, seed=dense, equal_start=True)
    run = train(problem, flow({"keep": KEEP, "chunk": CHUNK, "dense": dense, "theta": 100}, steps=15))
    steps = list(definition(problem, 15, dense))
    assert_close(run.xs, [run.xs[0], *(x for x, _, _ in steps)], 1e-11)
    np.testing.assert_allclose(state_of(run, gradient_flow.HISTORY), steps[-1][1], atol=1e-11)
    for x in run.xs:
        assert np.array_equal(x, np.broadcast_to(x[0], x.shape))
    turns = Counter(c for _, _, sent in steps[dense:] for c in sent)
    assert set(turns) == set(range(len(PLACES)))  # no chunk starves


def test_sent_and_history_are_all_gradients() -> None:
    problem = Problem(3, equal_start=True)
    plain = lambda params, decay: torch.optim.SGD(params, lr=LR)  # noqa: E731
    run = train(problem, flow({"keep": 0.3, "chunk": 2}, steps=10, optimizer=plain))
    wanted = sum(grads(problem, t, run.xs[t]).sum(0) for t in range(10))
    sent = (run.xs[0][0] - run.xs[-1][0]) * 3 / LR
    np.testing.assert_allclose(sent + state_of(run, gradient_flow.HISTORY).sum(0), wanted, atol=1e-11)


def test_bytes_are_those_of_the_chosen_chunks_and_their_norms() -> None:
    """Per worker and step: 2 (n - 1)/n of 4 bytes per chunk, the kept elements, and the tails (weight, use counts)."""
    run = train(Problem(2, equal_start=True), flow({"keep": 0.5, "chunk": 4, "theta": 1 << 30}, buckets=2))
    sent = [span.args["bytes"] for span in run.simulation.traces["p0000"].spans if span.lane == "send"]
    chunks, tail = 6, 2 + 3  # of two blocks and three parameters
    assert sum(sent) == 6 * (4 * chunks + 8 * (3 * 4 + tail))


def test_resumed_and_stormy_runs_have_the_same_bits() -> None:
    problem = Problem(3, equal_start=True)
    setting = flow({"keep": 0.4, "chunk": 3, "dense": 2, "theta": 100}, steps=7, clip=2.0, optimizer=adamw)
    whole = train(problem, setting).xs
    assert_same_if_cut(problem, setting, (1, 5), whole)
    assert_same_bits(train(problem, replace(setting, simulation=STORM)).xs, whole)


def test_an_infinite_gradient_is_left_out_and_poisons_no_history() -> None:
    for keep in (1.0, 0.4):
        run = train(Problem(3, equal_start=True, broken={2: 1}), flow({"keep": keep, "chunk": 3}))
        assert np.array_equal(run.xs[3], run.xs[2]) and not np.array_equal(run.xs[4], run.xs[3])
        assert all(np.isfinite(x).all() for x in run.xs)
        if keep < 1:
            assert np.isfinite(state_of(run, gradient_flow.HISTORY)).all()


@pytest.mark.parametrize("chosen", [{"theta": 100}, {"keep": 0.999, "chunk": 8}])
def test_timing_mode_has_the_same_spans(chosen: dict[str, Any]) -> None:
    setting = flow(chosen, steps=3)
    assert spans(time_only(setting, steps=3)) == spans(train(Problem(4, equal_start=True), setting).simulation)


def test_shapes_are_as_the_definition_thinks() -> None:
    assert [s.stop - s.start for s in SLICES] == [6, 4, 4] == [int(np.prod(shape)) for shape in SHAPES.values()]
