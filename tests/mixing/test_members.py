"""After a worker leaves, the rebuilt algorithm continues with the state that is still valid."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from mixing.compressed import HALVES, assert_close, assert_same_bits, occupied, state_of, weights_of_step
from mixing.harness import Array, Problem, Setting, Trained, adamw, train
from shoal.mixing import traits_of
from shoal.simulation.virtual.faults import Leave
from shoal.utils.registry import NoOptions, load

pytestmark = pytest.mark.system

N, GONE, AT, LR = 5, 1, 3, 0.1
STAY = [i for i in range(N) if i != GONE]


def setting(name: str, options: Mapping[str, Any], topology: str | None = None, **more: Any) -> Setting:
    module = load("mixing", name)
    chosen = getattr(module, "Options", NoOptions)(**options)
    return Setting(mixing=module.strategy, topology=topology, options=chosen, **more)


def left(problem: Problem, used: Setting, gone: int = GONE) -> Trained:
    """A run that worker `gone` leaves before step `AT`."""
    return train(problem, replace(used, simulation={"faults": [Leave(f"p{gone:04d}", AT)]}))


@pytest.mark.quick_cases("ring-gossip")
@pytest.mark.each_value_once
@pytest.mark.parametrize("name", ["gossip", "choco", "dcd", "ecd"])
@pytest.mark.parametrize("topology", ["ring", "one-peer-exponential"])
def test_gossip_goes_on_among_the_rest(name: str, topology: str) -> None:
    """Without compression all follow one recurrence, which stale estimates of former neighbours would break."""
    options = {"gamma": 1.0} if name == "choco" else {}
    problem, used = Problem(N), setting(name, options, topology)
    X, want = train(problem, replace(used, steps=AT)).xs[-1][STAY], []
    W = weights_of_step(used, N - 1)
    for t in range(AT, used.steps):
        G = np.stack([problem.gradient(t, i, x) for i, x in zip(STAY, X, strict=True)])
        X = W(t) @ X - LR * G
        want.append(X)
    assert_close(left(problem, used).xs[AT + 1 :], want)


def test_estimates_of_the_same_owners_are_gone_on_with() -> None:
    """Also if they do not record their owners, as in checkpoints of earlier versions."""
    problem, used = Problem(4), setting("choco", {"codec": "top-k/0.25"}, "one-peer-exponential")
    first = train(problem, replace(used, steps=AT))
    unmarked = [({k: v for k, v in t.items() if "choco.among" not in k}, s) for t, s in first.saved]
    assert all(len(t) < len(marked) for (t, _), (marked, _) in zip(unmarked, first.saved, strict=True))
    rest = train(problem, replace(used, first=AT, steps=used.steps - AT, resume=unmarked))
    assert_same_bits([*first.xs[:-1], *rest.xs], train(problem, used).xs)


def test_what_a_codec_has_left_out_is_still_owed() -> None:
    """Chunks change owners with fewer workers. Results plus residuals still equal the inputs."""
    used = setting("all-reduce", {"codec": "int4/4"}, steps=AT + 1)
    problem = Problem(N, equal_start=True)
    before, after = train(problem, replace(used, steps=AT)), left(problem, used)

    def owed(run: Trained, who: list[int]) -> Array:
        return (state_of(run, "error.worker") + state_of(run, "error.server"))[who].sum(0)

    X = before.xs[-1][STAY]
    G = np.stack([problem.gradient(AT, i, x) for i, x in zip(STAY, X, strict=True)])
    owner = np.concatenate([np.flatnonzero(real) // (len(real) // (N - 1)) for real in map(occupied, HALVES)])
    assert not any(memory[owner != k].any() for k, memory in enumerate(state_of(after, "error.server")))
    summed = (X - after.xs[-1])[0] / LR * (N - 1)
    assert np.abs(owed(before, STAY)).max() > 1e-3
    np.testing.assert_allclose(summed + owed(after, [*range(N - 1)]), G.sum(0) + owed(before, STAY), atol=1e-12)


@pytest.mark.each_value_once
@pytest.mark.parametrize(
    ("name", "options", "topology"),
    [
        ("diloco", {"period": 2, "overlap": 1, "codec": "int8/4"}, None),
        ("one-bit-adam", {"freeze": 2}, None),
        ("power-sgd", {"rank": 1}, None),
        ("pipe-sgd", {}, None),
        ("gradient-flow", {"keep": 0.5, "chunk": 3}, None),
        ("oscars", {"period": 2}, None),
        ("oscars", {"period": 2, "speeds": {f"p{i:04d}": 1.0 + i for i in range(N)}}, None),
        ("parameter-server", {"servers": 2}, None),
        ("parameter-server", {"staleness": 1}, None),
        ("ad-psgd", {}, None),
        ("hop", {"max_gap": 2}, "ring"),
        ("stochastic-gradient-push", {}, "ring"),
        ("hierarchical", {}, "ring"),
    ],
)
@pytest.mark.parametrize("gone", [0, 3])
def test_every_kind_goes_on_without_who_leaves(
    name: str, options: dict[str, Any], topology: str | None, gone: int
) -> None:
    """Also if the first peer leaves, which leads, serves or heads an island; rotating roles are reassigned."""
    used = setting(name, options, topology, optimizer=adamw, island_size=2, steps=AT + 2)
    xs = left(Problem(N, equal_start=True), used, gone).xs
    assert len(xs) == used.steps + 1 and xs[-1].shape[0] == N - 1 and np.isfinite(xs[-1]).all()
    assert not np.array_equal(xs[-1], xs[AT])
    if traits_of(name, used.options).replicas_equal:
        assert (xs[-1] == xs[-1][0]).all()
