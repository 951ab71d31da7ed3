"""DiLoCo, among all and among neighbours, and local SGD in a codec, against their papers' algorithms."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from pydantic import ValidationError

from mixing import oracles
from mixing.compressed import HALVES, SLICES, DoubleSqueeze, assert_same_if_cut
from mixing.harness import Array, D, Problem, Setting, adamw, train
from mixing.test_gossip import assert_close
from mixing.test_local import LR, PLAIN, mixer, numpy_adamw, setting
from mixing.test_timing import spans, time_only
from shoal.errors import UserError
from shoal.mixing._protocol import Outer
from shoal.mixing.all_reduce import AllReduce
from shoal.mixing.fit import Setting as FitTo
from shoal.mixing.fit import spread, traits_of, unfit
from shoal.simulation.virtual.faults import Freeze
from shoal.systems.diloco import diloco

pytestmark = pytest.mark.system


def columns(s: Setting) -> list[slice]:
    """The columns of each bucket, last parameter first."""
    return {2: HALVES, 3: SLICES}[s.buckets][::-1]


@pytest.mark.quick_cases("options0-1")
@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [1, 2, 5])
@pytest.mark.parametrize(
    "options",
    [
        {"period": 3},
        {"period": 2, "outer_lr": 0.5, "outer_momentum": 0.5, "nesterov": False},
        {"period": 4, "overlap": 2},
        {"period": 4, "overlap": 1, "keep": 0.25},
        {"period": 3, "keep": 0.5},
        {"period": 4, "fragments": 2, "overlap": 3},
        {"period": 3, "fragments": 3},
        {"period": 4, "fragments": 2, "pattern": "sequential", "overlap": 1},
        {"period": 2, "codec": "sign"},
        {"period": 4, "fragments": 2, "overlap": 3, "codec": "int4/4"},
    ],
)
def test_diloco_is_its_algorithm(n: int, options: dict[str, Any]) -> None:
    problem = Problem(n, seed=n, equal_start=True)
    buckets = 3 if "fragments" in options else 2
    s = setting("diloco", steps=11, options=options, optimizer=adamw, buckets=buckets)
    run, chosen = train(problem, s), diloco.Options(**options)
    coded = DoubleSqueeze(chosen.codec, n, True, columns(s)) if chosen.codec != "none" and n > 1 else None
    how = {} if coded is None else {"mean": lambda columns, moved: coded.of(columns, moved) / n}
    assert_close(run.xs, by_its_algorithm(problem, s, **how))
    if not chosen.kept and chosen.fragments == 1:
        for x in run.xs[chosen.period :: chosen.period]:
            assert np.array_equal(x, np.broadcast_to(x[0], x.shape))


def by_its_algorithm(problem: Problem, s: Setting, **how: Any) -> list[Array]:
    chosen = s.options
    assert isinstance(chosen, diloco.Options)
    period, wanted = chosen.period, chosen.fragments
    number = {"strided": lambda k: k % wanted, "sequential": lambda k: k * wanted // s.buckets}[chosen.pattern]
    return oracles.diloco(
        problem.starts(),
        problem.gradient,
        numpy_adamw,
        s.steps,
        period=period,
        lr=chosen.outer_lr,
        momentum=chosen.outer_momentum,
        nesterov=chosen.nesterov,
        fragments=[(c, number(k) * period // wanted or period) for k, c in enumerate(columns(s))],
        overlap=chosen.overlap,
        keep=chosen.kept,
        **how,
    )


NOLOCO = {"period": 3, "outer_momentum": 0.5, "nesterov": False}


@pytest.mark.each_value_once
@pytest.mark.parametrize(("topology", "n"), [("random-matching", 5), ("random-matching", 8), ("ring", 4), ("ring", 1)])
@pytest.mark.parametrize("options", [NOLOCO, {"period": 4, "fragments": 2, "overlap": 3}])
def test_among_neighbours_diloco_is_noloco(topology: str, n: int, options: dict[str, Any]) -> None:
    problem = Problem(n, seed=n)
    s = setting("diloco", topology=topology, steps=9, options=options, optimizer=adamw)
    assert_close(train(problem, s).xs, by_its_algorithm(problem, s, W=mixer(s, n)))


def test_whoever_meets_whom_the_mean_takes_the_outer_steps_of_all_together() -> None:
    problem = Problem(7)
    xs = train(problem, setting("diloco", topology="random-matching", steps=12, options=NOLOCO, buckets=1)).xs
    theta, m = xs[0].mean(0), np.zeros(D)
    for t in range(3, 13, 3):
        learnt = np.mean([x - LR * problem.gradient(t - 1, i, x) for i, x in enumerate(xs[t - 1])], axis=0)
        m = 0.5 * m + theta - learnt
        theta = theta - 0.7 * m
        np.testing.assert_allclose(xs[t].mean(0), theta, rtol=0, atol=1e-13)


def test_nobody_waits_for_more_than_a_partner() -> None:
    """One worker of eight sleeps through a round."""

    def in_time(topology: str | None) -> int:
        s = setting("diloco", topology=topology, steps=3, options=NOLOCO)
        s = replace(s, simulation={"faults": [Freeze("p0003", 0.0, 10.0)]})
        traces = train(Problem(8), s).simulation.traces
        return sum(max(span.stop for span in trace.spans) < 10.0 for trace in traces.values())

    assert (in_time(None), in_time("random-matching")) == (0, 6)


def test_outer_steps_that_drive_workers_apart_are_refused() -> None:
    """Factors of the published recurrence for pairs drawn at random, 0.7 as rate; their squares are what it expects."""

    def factor(n: int, topology: str, momentum: float, **how: Any) -> float:
        used = setting("diloco", topology=topology)
        return spread(Outer(0.7, momentum, how.get("nesterov", False)), mixer(used, n), how.get("period", 128))

    for n, expected in ((4, 1.04), (8, 1.07), (64, 1.10)):
        assert factor(n, "random-matching", 0.9) ** 2 == pytest.approx(expected, abs=0.03)
    for n, expected in ((8, 0.67), (64, 0.70)):
        assert factor(n, "random-matching", 0.5) ** 2 == pytest.approx(expected, abs=0.04)
    assert factor(200, "ring", 0.9, period=1) <= 1.0  # slowly, but they do agree
    assert factor(64, "random-matching", 0.9, nesterov=True) < 1.0
    traits = traits_of("diloco", diloco.Options(outer_momentum=0.9, nesterov=False))
    (reason,) = unfit(
        "diloco", traits, FitTo(weights=mixer(setting("diloco", topology="random-matching"), 9), period=9)
    )
    assert reason.key == "mixing.outer_momentum" and "would diverge" in reason.why


def test_diloco_has_the_sign_and_the_momentum_of_its_paper() -> None:
    """theta 1.0 and workers at 0.6 and 0.8 give 0.601; a next pseudo-gradient of 0.10 gives 0.2979."""
    at, moves = (1.0, 0.601), ((0.4, 0.2), (0.1, 0.1))

    class Moves(Problem):
        def start(self, i: int) -> Array:
            return np.ones(D)

        def terms(self, t: int, i: int) -> tuple[Array, Array]:
            return np.ones(D), np.full(D, at[t] + np.sin(at[t]) - moves[t][i] / LR)  # a gradient of moves / LR

    xs = train(Moves(2), setting("diloco", steps=2, options={"period": 1})).xs
    np.testing.assert_allclose(xs[1], 0.601, rtol=0, atol=1e-12)
    np.testing.assert_allclose(xs[2], 0.2979, rtol=0, atol=1e-12)


def test_diloco_with_a_plain_outer_step_is_local_sgd_and_all_reduce() -> None:
    problem = Problem(3, seed=5, equal_start=True)
    for period in (1, 3):
        outer = train(problem, setting("diloco", steps=6, options={"period": period, **PLAIN})).xs
        local = train(problem, setting("local-sgd", steps=6, options={"period": period})).xs
        assert_close(outer, local)
        if period == 1:
            assert_close(outer, train(problem, Setting(mixing=AllReduce, topology=None)).xs)


@pytest.mark.parametrize("codec", ["int4/4", "sign", "top-k/0.5"])
def test_local_sgd_in_a_codec_averages_what_arrives_of_what_all_moved(codec: str) -> None:
    problem, coded = Problem(3, seed=2, equal_start=True), DoubleSqueeze(codec, 3, feedback=True)
    run = train(problem, setting("local-sgd", steps=7, options={"period": 2, "codec": codec}, optimizer=adamw))
    theta, steps = problem.start(0), [numpy_adamw() for _ in range(3)]
    want = [problem.starts()]
    for t in range(7):
        now = np.stack([steps[i](x, problem.gradient(t, i, x)) for i, x in enumerate(want[-1])])
        if t % 2:
            theta = theta + coded(now - theta) / 3
            now = np.stack([theta] * 3)
        want.append(now)
    assert_close(run.xs, want)
    for x in run.xs[2::2]:
        assert np.array_equal(x, np.broadcast_to(x[0], x.shape))


@pytest.mark.parametrize(
    ("name", "options"),
    [("diloco", {"period": 4, "fragments": 2, "overlap": 2}), ("diloco", {"period": 2}), ("local-sgd", {"period": 3})],
)
def test_in_a_codec_too_a_run_can_be_cut_and_timed(name: str, options: dict[str, Any]) -> None:
    problem = Problem(3, seed=3, equal_start=True)
    chosen = {**options, "codec": "int4/4"}
    s = setting(name, steps=6, options=chosen, optimizer=adamw, buckets=options.get("fragments", 1))
    whole = train(problem, s)
    assert_same_if_cut(problem, s, (1, 3, 5), whole.xs)
    assert spans(time_only(s, problem.n)) == spans(whole.simulation)
    short = replace(s, dtype=torch.bfloat16)
    assert_same_if_cut(problem, short, (4,), train(problem, short).xs)


def test_neighbours_do_not_tell_what_they_moved() -> None:
    with pytest.raises(UserError, match=r"mixing.codec: .*different points, got 'int4/256'; leave mixing.topology out"):
        train(Problem(2), setting("local-sgd", topology="ring", options={"codec": "int4"}))


def test_a_fragment_is_all_that_travels_at_once_and_overlap_hides_it() -> None:
    def run(**options: Any):
        cluster = {"latency": 0.0, "bandwidth": 64 / 0.030}  # sending a bucket takes as long as a step
        return train(
            Problem(2, equal_start=True),
            setting("diloco", steps=24, options={"period": 6, **options}, cluster=cluster, buckets=3),
        ).simulation

    whole, streamed, hidden = run(), run(fragments=3), run(fragments=3, overlap=1)
    for simulation, most in ((whole, 3), (streamed, 1)):
        sent = Counter(span.args["step"] for span in simulation.traces["p0000"].spans if span.lane == "send")
        assert set(sent.values()) == {most}
    assert hidden.now < 24 * 0.030 * 1.1 < streamed.now


@pytest.mark.parametrize(
    ("options", "what"),
    [
        ({"period": 2, "overlap": 2}, "the mean must arrive"),
        ({"period": 2, "fragments": 3}, "cannot be staggered"),
        ({"keep": 1.0}, "less than 1"),
    ],
)
def test_diloco_options_that_cannot_be(options: dict[str, Any], what: str) -> None:
    with pytest.raises(ValidationError, match=what):
        diloco.Options(**options)


def test_more_fragments_than_blocks_are_refused() -> None:
    s = setting("diloco", options={"fragments": 3})
    with pytest.raises(
        UserError, match=r"mixing.fragments: 2 buckets are too few for this many fragments, got 3; lower"
    ):
        train(Problem(2), s)
