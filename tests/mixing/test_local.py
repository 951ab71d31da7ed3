"""D-PSGD in its orders, local SGD, OLDSGD, DMSGD and SGP against their papers' recurrences, and each other."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch

import reference
from mixing import oracles
from mixing.compressed import assert_same_if_cut
from mixing.harness import Array, Problem, Setting, adamw, owners_of, topology_of, train
from mixing.test_gossip import TOPOLOGIES, Custom, assert_close, assert_same_bits, doubly_stochastic
from mixing.test_timing import spans, time_only
from shoal.mixing import fit, gossip
from shoal.mixing.all_reduce import AllReduce
from shoal.simulation.virtual.faults import Delay, Jitter
from shoal.systems.diloco import diloco
from shoal.systems.dmsgd import dmsgd
from shoal.systems.local_sgd import local_sgd
from shoal.systems.oldsgd import oldsgd
from shoal.systems.sgp import stochastic_gradient_push
from shoal.topology import matrix
from shoal.utils.registry import NoOptions

pytestmark = pytest.mark.system

LR = 0.1  # of the harness's sgd
PLAIN = {"outer_lr": 1.0, "outer_momentum": 0.0}  # an outer step of DiLoCo that only averages
MODULES: dict[str, Any] = {
    "gossip": gossip,
    "local-sgd": local_sgd,
    "oldsgd": oldsgd,
    "dmsgd": dmsgd,
    "diloco": diloco,
    "sgp": stochastic_gradient_push,
}


def setting(
    name: str, *, topology: Any = None, steps: int = 7, options: dict[str, Any] | None = None, **more: Any
) -> Setting:
    module = MODULES[name]
    chosen = getattr(module, "Options", NoOptions)(**(options or {}))
    return Setting(mixing=module.strategy, options=chosen, topology=topology, steps=steps, island_size=2, **more)


def mixer(s: Setting, n: int) -> Callable[[int], Array]:
    owners, topology = owners_of(n, s.island_size), topology_of(s)
    if topology is None:
        return lambda t: np.full((n, n), 1 / n)
    return lambda t: matrix(topology, owners.peers, owners.island, t)


def numpy_adamw() -> oracles.Local:
    optimizer = reference.AdamW(weight_decay=0.1)
    return lambda x, g: optimizer.step(x, g, 0.05)


# ---------------------------------------------------------------------------------------------- D-PSGD's two orders

ORDERS = {"adapt-then-combine": oracles.adapt_then_combine, "combine-then-adapt": oracles.combine_then_adapt}


@pytest.mark.quick_cases("ring-1-adapt-then-combine")
@pytest.mark.each_value_once
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(
    ("topology", "n"), [("ring", 1), ("ring", 5), ("complete", 3), (TOPOLOGIES[3], 8), (TOPOLOGIES[2], 6)]
)
def test_the_other_orders_of_gossip_are_their_recurrences(order: str, topology: str, n: int) -> None:
    for seed, (factory, step) in enumerate([(None, lambda: oracles.sgd(LR)), (adamw, numpy_adamw)]):
        more: dict[str, Any] = {} if factory is None else {"optimizer": factory}
        problem, s = Problem(n, seed), setting("gossip", topology=topology, steps=4, options={"order": order}, **more)
        steps = [step() for _ in range(n)]
        want = ORDERS[order](problem.starts(), mixer(s, n), problem.gradient, steps, s.steps)
        assert_close(train(problem, s).xs, want)


@pytest.mark.parametrize("n", [2, 3, 5])
def test_with_gradients_after_mixing_the_complete_graph_is_all_reduce(n: int) -> None:
    """Adapt-while-combine is the only order that does not reduce to the same trajectory."""
    problem = Problem(n, seed=n, equal_start=True)
    want = train(problem, Setting(mixing=AllReduce, topology=None, steps=3)).xs
    for order in ORDERS:
        xs = train(problem, setting("gossip", topology="complete", steps=3, options={"order": order})).xs
        mixed = [np.broadcast_to(x.mean(0), x.shape) for x in xs]
        assert_close(mixed, want)


# ------------------------------------------------------------------------------------------------------- local SGD


@pytest.mark.each_value_once
@pytest.mark.parametrize(("topology", "n"), [(None, 1), (None, 2), (None, 5), ("ring", 4), (TOPOLOGIES[2], 6)])
@pytest.mark.parametrize("period", [1, 3])
@pytest.mark.parametrize("state", ["keep", "reset"])
def test_local_sgd_is_its_recurrence(topology: str | None, n: int, period: int, state: str) -> None:
    problem = Problem(n, seed=period)
    s = setting("local-sgd", topology=topology, steps=8, options={"period": period, "state": state}, optimizer=adamw)
    want = oracles.local_sgd(
        problem.starts(), mixer(s, n), problem.gradient, numpy_adamw, 8, period=period, reset=state == "reset"
    )
    assert_close(train(problem, s).xs, want)


def test_local_sgd_every_step_is_gossip_that_adapts_then_combines() -> None:
    problem = Problem(4)
    for topology in TOPOLOGIES[:2]:
        local = setting("local-sgd", topology=topology, options={"period": 1}, optimizer=adamw, steps=3)
        other = setting("gossip", topology=topology, options={"order": "adapt-then-combine"}, optimizer=adamw, steps=3)
        assert_same_bits(train(problem, local).xs, train(problem, other).xs)
    complete, none = (setting("local-sgd", topology=t, options={"period": 2}, steps=4) for t in ("complete", None))
    assert_same_bits(train(problem, complete).xs, train(problem, none).xs)


def test_local_sgd_every_step_is_all_reduce() -> None:
    """With H = 1."""
    problem = Problem(4, equal_start=True)
    local = train(problem, setting("local-sgd", steps=3, options={"period": 1})).xs
    assert_close(local, train(problem, Setting(mixing=AllReduce, topology=None, steps=3)).xs)


def test_local_sgd_sends_once_in_a_period() -> None:
    def sent(period: int) -> int:
        run = train(Problem(2), setting("local-sgd", steps=6, options={"period": period}))
        return sum(span.args["bytes"] for span in run.simulation.traces["p0000"].spans if span.lane == "send")

    assert sent(1) == 3 * sent(3) == 6 * sent(6)


# ---------------------------------------------------------------------------------------------------------- OLDSGD


@pytest.mark.each_value_once
@pytest.mark.parametrize(("topology", "n"), [("ring", 1), ("ring", 4), ("complete", 3), (TOPOLOGIES[2], 6)])
@pytest.mark.parametrize("period", [1, 2, 4, 5])
def test_oldsgd_is_its_recurrence_and_keeps_the_mean(topology: str, n: int, period: int) -> None:
    problem, s = Problem(n, seed=period), setting("oldsgd", topology=topology, steps=11, options={"period": period})
    xs = train(problem, s).xs
    assert_close(xs, oracles.oldsgd(problem.starts(), mixer(s, n), problem.gradient, 11, lr=LR, period=period))
    for t, (now, then) in enumerate(pairwise(xs)):
        mean = np.mean([problem.gradient(t, i, x) for i, x in enumerate(now)], axis=0)
        np.testing.assert_allclose(then.mean(0), now.mean(0) - LR * mean, rtol=0, atol=1e-14)


def test_oldsgd_in_rounds_of_one_is_gossip_to_the_bit() -> None:
    for topology in TOPOLOGIES[1:]:
        problem, one = Problem(6, seed=1), {"period": 1}
        old = train(problem, setting("oldsgd", topology=topology, options=one, optimizer=adamw, steps=4, buckets=1)).xs
        assert_same_bits(
            old, train(problem, setting("gossip", topology=topology, optimizer=adamw, steps=4, buckets=1)).xs
        )


def test_oldsgd_without_neighbours_is_sgd() -> None:
    problem, identity = Problem(3), Custom((tuple(map(tuple, np.eye(3).tolist())),))
    xs = train(problem, setting("oldsgd", topology=identity, options={"period": 3})).xs
    X = problem.starts()
    for t, got in enumerate(xs):
        np.testing.assert_allclose(got, X, rtol=0, atol=1e-13)
        X = X - LR * np.stack([problem.gradient(t, i, x) for i, x in enumerate(X)])


@pytest.mark.parametrize("transfer", [0.06, 0.3])
def test_an_oldsgd_round_takes_the_longer_of_its_steps_and_a_transfer(transfer: float) -> None:
    """4 steps of 30 ms against a transfer; local SGD takes their sum."""
    rounds = 25
    more: dict[str, Any] = {
        "cluster": {"latency": 0.0, "bandwidth": 3 * 64 / transfer},
        "buckets": 1,
    }
    took = {
        name: time_only(setting(name, topology="ring", options={"period": 4}, **more), 2, 4 * rounds).now / rounds
        for name in ("oldsgd", "local-sgd")
    }
    assert took["oldsgd"] == pytest.approx(max(0.12, transfer), rel=0.05)
    assert took["local-sgd"] == pytest.approx(0.12 + transfer, rel=0.05)


# ----------------------------------------------------------------------------------------------------------- DMSGD


@pytest.mark.each_value_once
@pytest.mark.parametrize("omega", [0.0, 0.5, 1.0])
@pytest.mark.parametrize(("topology", "n"), [("ring", 1), ("ring", 4), ("complete", 5), (TOPOLOGIES[2], 6)])
def test_dmsgd_is_its_recurrence_and_its_mean_is_heavy_ball(omega: float, topology: str, n: int) -> None:
    problem = Problem(n, seed=n)
    s = setting("dmsgd", topology=topology, steps=5, options={"momentum": 0.8, "shared": omega})
    xs = train(problem, s).xs
    assert_close(xs, oracles.dmsgd(problem.starts(), mixer(s, n), problem.gradient, 5, lr=LR, beta=0.8, omega=omega))
    for t, (before, now, then) in enumerate(zip(xs[:1] + xs, xs, xs[1:], strict=False)):
        mean = np.mean([problem.gradient(t, i, x) for i, x in enumerate(now)], axis=0)
        heavy_ball = now.mean(0) - LR * mean + 0.8 * (now.mean(0) - before.mean(0))
        np.testing.assert_allclose(then.mean(0), heavy_ball, rtol=0, atol=1e-13)


def test_shared_momentum_on_a_changing_topology_drives_workers_apart() -> None:
    """Why planning refuses it: without any gradient, on the one-peer exponential graph of 8."""

    def still(params: Any, decay: bool) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.0)

    problem = Problem(8)
    apart = {}
    for topology in ("one-peer-exponential", "complete"):
        xs = train(problem, setting("dmsgd", topology=topology, steps=25, optimizer=still, buckets=1)).xs
        apart[topology] = reference.consensus_error(xs[-1]) / reference.consensus_error(xs[0])
    assert apart["complete"] < 1e-12 and apart["one-peer-exponential"] > 10
    assert dmsgd.DMSGD.traits.constant_weights


@pytest.mark.parametrize("shared", [0.0, 0.5, 1.0])
@pytest.mark.parametrize(
    "edges",
    [[(k, (k + 1) % 8) for k in range(8)], [(k, k ^ bit) for k in range(8) for bit in (1, 2, 4) if k < k ^ bit]],
    ids=["ring", "cube"],
)
def test_dmsgd_is_refused_on_exactly_the_graphs_on_which_it_diverges(edges: list, shared: float) -> None:
    adjacency = np.eye(8)
    for a, b in edges:
        adjacency[a, b] = adjacency[b, a] = 1.0
    w = adjacency / adjacency.sum(1)
    start = Problem(8).starts()
    xs = oracles.dmsgd(start, lambda t: w, lambda t, i, x: 0 * x, 300, lr=LR, beta=0.9, omega=shared)
    diverges = reference.consensus_error(xs[-1]) > reference.consensus_error(start)
    reasons = fit.unfit("dmsgd", dmsgd.traits(dmsgd.Options(shared=shared)), fit.Setting(weights=lambda t: w))
    assert [reason.key for reason in reasons] == ["mixing.shared"] * diverges
    assert diverges == (len(edges) == 12 and shared == 1.0)


def test_dmsgd_without_momentum_is_gossip() -> None:
    problem = Problem(5, seed=4)
    want = train(problem, setting("gossip", topology="ring", steps=4)).xs
    for omega in (0.0, 1.0):
        s = setting("dmsgd", topology="ring", steps=4, options={"momentum": 0.0, "shared": omega})
        assert_same_bits(train(problem, s).xs, want)


class Same(Problem):
    """All workers see the same samples."""

    def terms(self, t: int, i: int) -> tuple[Array, Array]:
        return super().terms(t, 0)


def test_shared_momentum_on_the_complete_graph_keeps_workers_identical_and_local_momentum_remembers() -> None:
    """With W = J and equal batches. Workers that differed once forget it at rate beta if the momentum is local."""

    def apart(omega: float, problem: Problem, steps: int) -> list[float]:
        options = {"momentum": 0.8, "shared": omega}
        xs = train(problem, setting("dmsgd", topology="complete", steps=steps, options=options, buckets=1)).xs
        return [reference.consensus_error(x) for x in xs]

    assert max(apart(1.0, Same(4, equal_start=True), 12)) < 1e-13
    shared, local = apart(1.0, Same(4), 12), apart(0.0, Same(4), 30)
    assert shared[12] < 1e-2 * local[12]
    assert local[30] < 0.1 * local[12]


# ------------------------------------------------------------------------------------------------------------- SGP


def column_stochastic(n: int, seed: int) -> tuple[tuple[float, ...], ...]:
    """Each worker splits its mass unevenly among some peers; rows have arbitrary sums."""
    rng = np.random.default_rng(seed)
    p = np.where(rng.random((n, n)) < 0.5, rng.random((n, n)), 0.0) + np.diag(rng.uniform(0.2, 1, n))
    p += np.roll(np.eye(n), 1, axis=0) * 0.1
    return tuple(map(tuple, (p / p.sum(0)).tolist()))


@pytest.mark.parametrize("n", [2, 3, 6])
def test_push_sum_is_its_recurrence_and_keeps_the_sums(n: int) -> None:
    matrices = tuple(column_stochastic(n, seed) for seed in range(3))
    for seed, (factory, step) in enumerate([(None, lambda: oracles.sgd(LR)), (adamw, numpy_adamw)]):
        more: dict[str, Any] = {} if factory is None else {"optimizer": factory}
        problem, s = Problem(n, seed), setting("sgp", topology=Custom(matrices), steps=4, **more)
        run = train(problem, s)
        zs, ws = oracles.push_sum(
            problem.starts(), lambda t: np.array(matrices[t % 3]), problem.gradient, [step() for _ in range(n)], s.steps
        )
        assert_close(run.xs, zs)
        weights = [float(tensors["mixing-number.sgp.weight/a"]) for tensors, _ in run.saved]
        np.testing.assert_allclose(weights, ws[-1], rtol=1e-12)
        np.testing.assert_allclose(sum(weights), n, rtol=1e-12)


def test_push_sum_without_learning_finds_the_mean_where_gossip_would_not() -> None:
    def still(params: Any, decay: bool) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.0)

    problem, p = Problem(4), column_stochastic(4, 7)
    xs = train(problem, setting("sgp", topology=Custom((p,)), steps=40, optimizer=still, buckets=1)).xs
    mean = problem.starts().mean(0)
    np.testing.assert_allclose(xs[-1], np.broadcast_to(mean, xs[-1].shape), rtol=0, atol=1e-4)
    biased = train(problem, setting("gossip", topology=Custom((p,)), steps=40, optimizer=still, buckets=1)).xs
    assert np.ptp(biased[-1], axis=0).max() > 1e-2


def test_push_sum_on_doubly_stochastic_weights_is_gossip() -> None:
    problem = Problem(6, seed=2)
    for topology in TOPOLOGIES[1:3]:
        push = train(problem, setting("sgp", topology=topology, optimizer=adamw, steps=4, buckets=1)).xs
        other = setting(
            "gossip", topology=topology, options={"order": "adapt-then-combine"}, optimizer=adamw, steps=4, buckets=1
        )
        assert_close(push, train(problem, other).xs, 1e-13)


# ------------------------------------------------------------------------------------------------- what all must do

ALL: list[tuple[str, Any, dict[str, Any]]] = [
    ("gossip", "ring", {"order": "adapt-then-combine"}),
    ("gossip", "complete", {"order": "combine-then-adapt"}),
    ("local-sgd", None, {"period": 3}),
    ("local-sgd", "ring", {"period": 2, "state": "reset"}),
    ("oldsgd", "one-peer-exponential", {"period": 3}),
    ("oldsgd", "complete", {"period": 2}),
    ("dmsgd", "ring", {"shared": 0.5}),
    ("diloco", None, {"period": 3}),
    ("diloco", None, {"period": 4, "fragments": 2, "overlap": 2}),
    ("diloco", "random-matching", {"period": 3, "overlap": 1}),
    ("sgp", Custom((column_stochastic(4, 0), column_stochastic(4, 1))), {}),
    ("sgp", "complete", {}),
]
CASES = {f"{case[0]}-{k}": case for k, case in enumerate(ALL)}


@cache
def calm(case: str) -> tuple[Problem, Setting, list[Array]]:
    """An undisturbed run, in which every kind of round ends and its result arrives."""
    name, topology, options = CASES[case]
    problem = Problem(4, seed=3, equal_start=name == "diloco")
    s = setting(name, topology=topology, steps=6, options=options, optimizer=adamw, clip=0.5)
    return problem, s, train(problem, s).xs


@pytest.mark.parametrize("case", CASES)
def test_neither_jitter_nor_order_nor_point_of_execution_changes_a_bit(case: str) -> None:
    problem, s, want = calm(case)
    jitter = Jitter(kind="exponential", spread=0.9, straggler="p0002", slowdown=3.0)
    storm = {"expand_collectives": True, "fuzz": True, "network_seed": 1, "jitter": jitter, "faults": [Delay(0.3, 1)]}
    assert_same_bits(train(problem, replace(s, simulation=storm)).xs, want)
    settled = replace(s, simulation={"fuzz": True, "network_seed": 0, "jitter": jitter}, settle_each_step=True)
    assert_same_bits(train(problem, settled).xs, want)


@pytest.mark.parametrize("case", CASES)
def test_a_resumed_run_has_the_same_bits(case: str) -> None:
    """Resuming within a round, at its end and with messages in flight; also with 16-bit parameters."""
    problem, s, want = calm(case)
    assert_same_if_cut(problem, s, (1, 3, 5), want)
    short = replace(s, dtype=torch.bfloat16, clip=None, buckets=getattr(s.options, "fragments", 1))
    assert_same_if_cut(problem, short, (4,), train(problem, short).xs)


@pytest.mark.parametrize("case", CASES)
def test_the_result_does_not_depend_on_bucket_size(case: str) -> None:
    if CASES[case][2].get("fragments"):
        pytest.skip("fragments are made of blocks")
    problem, s, parts = calm(case)
    assert_close(train(problem, replace(s, buckets=1)).xs, parts, 1e-13)


@pytest.mark.parametrize("case", CASES)
def test_timing_mode_has_the_same_spans_as_numeric_mode(case: str) -> None:
    name, topology, options = CASES[case]
    s = setting(name, topology=topology, options=options, steps=4)
    assert spans(time_only(s, steps=4)) == spans(train(Problem(4, equal_start=True), s).simulation)


@pytest.mark.parametrize("name", MODULES)
def test_a_lone_worker_trains(name: str) -> None:
    from shoal.mixing.none import Alone

    topology = None if name in ("local-sgd", "diloco") else "ring"
    options = {"diloco": {"period": 2, **PLAIN}, "dmsgd": {"momentum": 0.0}}.get(name, {})
    plain = train(Problem(1), Setting(mixing=Alone, topology=None, steps=7)).xs
    assert_close(train(Problem(1), setting(name, topology=topology, options=options)).xs, plain)


def test_random_doubly_stochastic_weights_of_every_round() -> None:
    matrices = tuple(doubly_stochastic(4, seed) for seed in range(3))
    problem = Problem(4)
    s = setting("oldsgd", topology=Custom(matrices), steps=9, options={"period": 2})
    assert_close(
        train(problem, s).xs, oracles.oldsgd(problem.starts(), mixer(s, 4), problem.gradient, 9, lr=LR, period=2)
    )
    s = setting("dmsgd", topology=Custom(matrices), steps=9, options={"momentum": 0.7, "shared": 0.3})
    want = oracles.dmsgd(problem.starts(), mixer(s, 4), problem.gradient, 9, lr=LR, beta=0.7, omega=0.3)
    assert_close(train(problem, s).xs, want)
