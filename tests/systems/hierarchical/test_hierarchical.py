"""Islands as workers: gossip of islands that each step with their devices' mean gradient."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from pydantic import ValidationError

import reference
from mixing import oracles
from mixing.harness import Array, Problem, Setting, adamw, owners_of, sgd, topology_of, train
from mixing.test_gossip import assert_close, assert_same_bits
from shoal.mixing.all_reduce import AllReduce
from shoal.mixing.gossip import Gossip
from shoal.simulation.virtual.faults import Delay, Jitter
from shoal.systems.hierarchical.hierarchical import Hierarchical, Options
from shoal.topology import heads, matrix
from shoal.utils import registry

pytestmark = pytest.mark.system

TOPOLOGIES = ["ring", "complete", "one-peer-exponential", "alternating-exponential-ring"]


def hierarchical(**settings: object) -> Setting:
    return Setting(mixing=Hierarchical, **settings)  # type: ignore[arg-type]


@pytest.mark.quick_cases("1-ring")
@pytest.mark.each_value_once
@pytest.mark.parametrize("topology", TOPOLOGIES)
@pytest.mark.parametrize("n", [1, 2, 5])
def test_islands_of_one_are_gossip_to_the_bit(topology: str, n: int) -> None:
    settings = {"topology": topology, "optimizer": adamw, "clip": 0.5, "steps": 4}
    gossip = train(Problem(n), Setting(mixing=Gossip, **settings))
    assert_same_bits(train(Problem(n), hierarchical(**settings)).xs, gossip.xs)


@pytest.mark.parametrize("n", [2, 3, 5])
def test_one_island_is_all_reduce_to_the_bit(n: int) -> None:
    problem = Problem(n, equal_start=True)
    settings = {"optimizer": adamw, "clip": 0.5, "steps": 3, "weights": [1.0 + k for k in range(n)]}
    alike = train(problem, Setting(mixing=AllReduce, topology=None, **settings))
    assert_same_bits(train(problem, hierarchical(island_size=n, topology="ring", **settings)).xs, alike.xs)


def expected(problem: Problem, setting: Setting) -> list[Array]:
    """Gossip over islands whose gradient is the weighted mean of their devices'."""
    owners, topology = owners_of(problem.n, setting.island_size), topology_of(setting)
    assert topology is not None
    names = heads(owners.peers, owners.island)
    at = [owners.island[peer] for peer in owners.peers]
    weights = np.array(setting.weights or [1.0] * problem.n)

    def gradient(t: int, island: int, x: Array) -> Array:
        mine = [i for i in range(problem.n) if at[i] == island]
        return np.average([problem.gradient(t, i, x) for i in mine], axis=0, weights=weights[mine])

    xs = reference.gossip(
        np.stack([problem.start(0)] * len(names)),
        lambda t: matrix(topology, names, {head: owners.island[head] for head in names}, t),
        gradient,
        [reference.SGD() for _ in names],
        lr=lambda t: 0.1,
        steps=setting.steps,
        first=setting.first,
    )
    return [x[at] for x in xs]


@pytest.mark.each_value_once
@pytest.mark.parametrize(("n", "size"), [(4, 2), (6, 2), (6, 3), (5, 2), (7, 3), (9, 3)])
@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_islands_gossip_as_workers_do(topology: str, n: int, size: int) -> None:
    """Also where the last island is smaller; devices of an island are equal to the bit at every step."""
    problem = Problem(n, seed=n, equal_start=True)
    setting = hierarchical(topology=topology, island_size=size, weights=[1.0 + k % 3 for k in range(n)], steps=4)
    xs = train(problem, setting).xs
    assert_close(xs, expected(problem, setting), 1e-11)
    for x in xs:
        for i in range(n):
            assert np.array_equal(x[i], x[i // size * size])


@pytest.mark.parametrize("seed", range(3))
def test_the_mean_over_islands_follows_that_of_their_gradients(seed: int) -> None:
    problem = Problem(6, seed, equal_start=True)
    xs = train(problem, hierarchical(topology="ring", island_size=2, steps=3, buckets=1)).xs
    for t, (now, then) in enumerate(pairwise(xs)):
        gradients = np.stack([problem.gradient(t, i, x) for i, x in enumerate(now)])
        np.testing.assert_allclose(then.mean(0), now.mean(0) - 0.1 * gradients.mean(0), rtol=0, atol=1e-14)


def between(name: str, **options: object) -> dict[str, Any]:
    return {"options": Options.model_validate({"between": {"name": name, **options}})}


OTHERS: dict[str, tuple[dict[str, Any], str | None]] = {
    "local-sgd": ({"period": 3}, None),
    "diloco": ({"period": 4, "fragments": 2, "overlap": 1, "codec": "int4/4"}, None),
    "oldsgd": ({"period": 2}, "ring"),
    "gossip": ({"codec": "int8/4"}, "one-peer-exponential"),
    "choco": ({"codec": "top-k/0.25", "gamma": 0.2}, "ring"),
    "stochastic-gradient-push": ({}, "one-peer-exponential"),
    "dmsgd": ({}, "complete"),
}


@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [1, 2, 5])
@pytest.mark.parametrize("name", OTHERS)
def test_islands_of_one_are_the_mixing_between_them_to_the_bit(name: str, n: int) -> None:
    options, topology = OTHERS[name]
    settings = {"topology": topology, "steps": 7, "optimizer": sgd if name == "dmsgd" else adamw}
    problem, module = Problem(n, seed=n, equal_start=True), registry.load("mixing", name)
    alone = train(
        problem,
        Setting(mixing=module.strategy, options=registry.options("mixing", {"name": name, **options}), **settings),
    )
    assert_same_bits(train(problem, hierarchical(**settings, **between(name, **options))).xs, alone.xs)


@pytest.mark.parametrize(("n", "size"), [(4, 2), (6, 3), (7, 3)])
def test_islands_take_local_steps_between_mixings_as_workers_do(n: int, size: int) -> None:
    """Local SGD, DiLoCo and OLDSGD after their papers; an island's devices are equal to the bit at every step."""
    problem, islands, steps = Problem(n, seed=n, equal_start=True), -(-n // size), 7
    start = np.stack([problem.start(0)] * islands)

    def mean(t: int) -> Array:
        return np.full((islands, islands), 1 / islands)

    def gradient(t: int, island: int, x: Array) -> Array:
        devices = range(island * size, min((island + 1) * size, n))
        return np.mean([problem.gradient(t, i, x) for i in devices], axis=0)

    outer = {"lr": 0.7, "momentum": 0.9, "nesterov": True, "overlap": 0, "keep": 0.0}
    want = {
        "local-sgd": oracles.local_sgd(start, mean, gradient, lambda: oracles.sgd(0.1), steps, period=3),
        "diloco": oracles.diloco(
            start, gradient, lambda: oracles.sgd(0.1), steps, period=3, fragments=[(slice(None), 3)], **outer
        ),
        "oldsgd": oracles.oldsgd(start, mean, gradient, steps, lr=0.1, period=3),
    }
    for name, xs in want.items():
        topology = "complete" if name == "oldsgd" else None
        setting = hierarchical(topology=topology, island_size=size, steps=steps, buckets=1, **between(name, period=3))
        found = train(problem, setting).xs
        assert_close(found, [x[[i // size for i in range(n)]] for x in xs], 1e-11)
        assert all(np.array_equal(x[i], x[i // size * size]) for x in found for i in range(n))


@pytest.mark.parametrize(
    ("asked", "why"),
    [
        ("all-reduce", "it exchanges gradients"),
        ("none", "never agree"),
        ("ad-psgd", "every step together"),
        ("oscars", "every step together"),
        ("hierarchical", "islands of its own"),
        ("gosip", "no such mixing"),
        ({"name": "diloco", "period": 0}, "diloco: period"),
        ({"period": 3}, "names no algorithm"),
    ],
)
def test_what_cannot_mix_islands_is_refused_with_the_reason(asked: object, why: str) -> None:
    with pytest.raises(ValidationError, match=why):
        Options.model_validate({"between": asked})


@pytest.mark.parametrize("name", ["gossip", "oldsgd", "diloco", "choco"])
def test_delays_change_no_bit_and_a_checkpoint_goes_on_alike(name: str) -> None:
    """An island's devices stay bit-identical despite compression between islands."""
    problem = Problem(6, equal_start=True)
    options, topology = OTHERS[name] if name != "gossip" else ({}, "ring")
    settings = {"topology": topology, "island_size": 2, "optimizer": adamw, "settle_each_step": True}
    settings |= between(name, **options) | {"buckets": options.get("fragments", 1)}
    steps = 6 if name == "diloco" else 4  # until a mean has arrived after the checkpoint
    whole = train(problem, hierarchical(steps=steps, **settings))
    assert all(np.array_equal(x[i], x[i // 2 * 2]) for x in whole.xs for i in range(6))
    faults = {"faults": [Delay(0.05, seed=4)], "jitter": Jitter(kind="exponential", spread=0.5)}
    assert_same_bits(train(problem, hierarchical(steps=steps, simulation=faults, **settings)).xs, whole.xs)
    half = train(problem, hierarchical(steps=3, **settings))
    rest = train(problem, hierarchical(first=3, steps=steps - 3, resume=half.saved, **settings))
    assert_same_bits(rest.xs, whole.xs[3:])


def test_parameters_of_16_bits_are_mixed_in_32() -> None:
    problem = Problem(4, equal_start=True)
    settings = {"topology": "ring", "dtype": torch.bfloat16, "steps": 4}
    xs = train(problem, hierarchical(island_size=2, **settings)).xs
    assert all(np.array_equal(x[0], x[1]) and np.array_equal(x[2], x[3]) for x in xs)
