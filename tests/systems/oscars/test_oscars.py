"""Slow workers do fewer steps of a round: against plain arithmetic, local SGD, and the clock."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from mixing import oracles
from mixing.compressed import assert_same_if_cut
from mixing.harness import Array, Problem, Setting, adamw, sgd, train
from mixing.test_gossip import assert_close, assert_same_bits
from mixing.test_local import LR, numpy_adamw
from mixing.test_timing import spans, time_only
from shoal.errors import UserError
from shoal.mixing.all_reduce import AllReduce
from shoal.simulation.virtual.faults import Jitter
from shoal.systems.local_sgd import local_sgd
from shoal.systems.oscars import oscars

pytestmark = pytest.mark.system

STEP_S = 0.030


def setting(period: int, speeds: list[float] | None = None, **more: Any) -> Setting:
    named = None if speeds is None else {f"p{i:04d}": speed for i, speed in enumerate(speeds)}
    options = oscars.Options(period=period, speeds=named)
    return Setting(mixing=oscars.Oscars, options=options, topology=None, **more)


@pytest.mark.quick_cases("4-speeds0-H0")
@pytest.mark.parametrize(
    ("period", "speeds", "H"),
    [
        (4, [1.0, 1.0], [4, 4]),
        (4, [1.0, 2.0, 4.0], [1, 2, 4]),
        (6, [3.0, 2.0, 0.1, 2.9], [6, 4, 1, 5]),
        (1, [1.0, 5.0], [1, 1]),
    ],
)
def test_oscars_is_its_recurrence(period: int, speeds: list[float], H: list[int]) -> None:
    n = len(speeds)
    for seed, (factory, step) in enumerate([(sgd, lambda: oracles.sgd(LR)), (adamw, numpy_adamw)]):
        problem = Problem(n, seed, equal_start=True)
        got = train(problem, setting(period, speeds, steps=11, optimizer=factory)).xs
        assert_close(got, oracles.oscars(problem.starts(), problem.gradient, step, 11, period=period, H=H))


@pytest.mark.parametrize("speeds", [None, [2.0, 2.0, 2.0]])
def test_with_equal_speeds_it_is_local_sgd_to_the_bit(speeds: list[float] | None) -> None:
    for period in (1, 3):
        local = Setting(
            mixing=local_sgd.LocalSGD,
            options=local_sgd.Options(period=period),
            topology=None,
            steps=2 * period + 1,
            buckets=1,
            optimizer=adamw,
        )
        problem = Problem(3, seed=period)
        assert_same_bits(
            train(problem, setting(period, speeds, steps=2 * period + 1, buckets=1, optimizer=adamw)).xs,
            train(problem, local).xs,
        )


def test_rounds_of_one_are_synchronous_sgd() -> None:
    problem = Problem(3, equal_start=True)
    want = train(problem, Setting(mixing=AllReduce, topology=None)).xs
    assert_close(train(problem, setting(1, [1.0, 2.0, 9.0])).xs, want)


def test_the_order_of_the_workers_does_not_matter() -> None:
    order, speeds = [2, 0, 1], [1.0, 2.0, 4.0]

    class Relabelled(Problem):
        def terms(self, t: int, i: int) -> tuple[Array, Array]:
            return super().terms(t, order[i])

    one = train(Problem(3, equal_start=True), setting(4, speeds, steps=8)).xs
    other = train(Relabelled(3, equal_start=True), setting(4, [speeds[i] for i in order], steps=8)).xs
    assert_close([x[order] for x in one], other)


@pytest.mark.parametrize("slowdown", [1.5, 3.0, 20.0])
def test_measured_speeds_keep_everybody_busy(slowdown: float) -> None:
    """From the second round on, no worker waits longer than one step of the slowest."""
    period, rounds = 8, 4
    simulation: dict[str, Any] = {"jitter": Jitter(straggler="p0001", slowdown=slowdown)}
    cluster = {"latency": 1e-4, "bandwidth": 1e9}
    run = train(Problem(3), setting(period, steps=period * rounds, simulation=simulation, cluster=cluster, buckets=1))
    told = [e.fields["steps"] for e in run.simulation.traces["p0000"].events if e.kind == "local-steps"]
    wanted = max(1, int(period / slowdown + 0.1))
    assert told == [{"p0000": period, "p0001": wanted, "p0002": period}] * rounds
    took = [wanted * slowdown * STEP_S, period * STEP_S]
    first = period * slowdown * STEP_S
    assert run.simulation.now == pytest.approx(first + (rounds - 1) * max(took), rel=0.02)
    assert abs(took[0] - took[1]) <= slowdown * STEP_S


def test_rounds_depend_on_given_speeds_and_nothing_else() -> None:
    problem, s = Problem(3, equal_start=True), setting(4, [1.0, 2.0, 4.0], steps=9, optimizer=adamw, clip=1.0)
    calm = train(problem, s).xs
    storm = {"fuzz": True, "jitter": Jitter(kind="exponential", spread=0.9), "expand_collectives": True}
    assert_same_bits(train(problem, replace(s, simulation=storm)).xs, calm)
    assert_same_if_cut(problem, s, (3, 4, 6), calm)


def test_a_resume_into_a_rest_measures_again() -> None:
    simulation: dict[str, Any] = {"jitter": Jitter(straggler="p0001", slowdown=4.0)}
    s = setting(4, steps=6, simulation=simulation)
    first = train(Problem(2), s)
    rest = train(Problem(2), replace(s, first=6, steps=6, resume=first.saved))
    told = [e.fields["steps"] for e in rest.simulation.traces["p0000"].events if e.kind == "local-steps"]
    assert told == [{"p0000": 4, "p0001": 4}, {"p0000": 4, "p0001": 1}]


@pytest.mark.parametrize("speeds", [[1.0], [1.0, 0.0], [1.0, 1.0, 1.0]])
def test_speeds_must_be_those_of_the_workers(speeds: list[float]) -> None:
    with pytest.raises(UserError, match=r"mixing.speeds: a positive speed is needed for each of p0000, p0001"):
        train(Problem(2), setting(2, speeds))


def test_timing_mode_has_the_same_spans_as_numeric_mode() -> None:
    for speeds in (None, [1.0, 2.0, 4.0, 1.0]):
        s = setting(4, speeds, steps=6)
        assert spans(time_only(s)) == spans(train(Problem(4, equal_start=True), s).simulation)


def test_steps_of_speeds() -> None:
    assert oscars.steps_of({"b": 2.0, "a": 1.0}, 4) == {"a": 4, "b": 2}
    assert oscars.steps_of({"a": 0.0, "b": 1.0}, 4) == {"a": 4, "b": 4}
    rng = np.random.default_rng(0)
    for _ in range(200):
        seconds = {f"p{i}": float(s) for i, s in enumerate(rng.uniform(0.1, 5.0, rng.integers(1, 6)))}
        steps = oscars.steps_of(seconds, int(rng.integers(1, 20)))
        ends = {peer: steps[peer] * seconds[peer] for peer in seconds}
        assert max(ends.values()) - min(ends.values()) <= 1.1 * max(seconds.values()) + 1e-9
