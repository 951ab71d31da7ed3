"""CHOCO, DCD and ECD against their recurrences on [n, D]; estimates agree to the bit wherever they are held."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
import torch
from pydantic import ValidationError

from mixing.compressed import (
    assert_close,
    assert_same_bits,
    assert_same_however_it_runs,
    grads,
    lossy,
    state_of,
    weights_of_step,
)
from mixing.harness import Array, Problem, Setting, Trained, adamw, sgd, train
from shoal.errors import Diverged, UserError
from shoal.mixing import Context
from shoal.mixing.gossip import Gossip
from shoal.mixing.none import Alone
from shoal.systems.choco import choco
from shoal.systems.dcd import dcd, ecd
from shoal.topology import graph
from shoal.topology.graph import Graph

pytestmark = pytest.mark.system

TOPOLOGIES = ["ring", "complete", "one-peer-exponential", "alternating-exponential-ring"]
LR = 0.1
STEPS = 4
"""More than the period of any topology here."""


def setting(module: object, codec: str = "none", **changes: object) -> Setting:
    gamma = {"gamma": changes.pop("gamma")} if "gamma" in changes else {}
    options = module.Options(codec=codec, **gamma)  # type: ignore[attr-defined]
    return Setting(mixing=module.strategy, options=options, **{"steps": STEPS, **changes})  # type: ignore[attr-defined, arg-type]


def choco_reference(problem: Problem, W: Callable[[int], Array], C: Callable[[Array], Array], g: float) -> list[Array]:
    X = problem.starts()
    H = C(X)
    out = [X]
    for t in range(STEPS):
        X = X + g * (W(t) @ H - H) - LR * grads(problem, t, X)
        H = H + C(X - H)
        out.append(X)
    return out


def dcd_reference(problem: Problem, W: Callable[[int], Array], C: Callable[[Array], Array]) -> list[Array]:
    out = [problem.starts()]
    for t in range(STEPS):
        X = out[-1]
        out.append(X + C(W(t) @ X - LR * grads(problem, t, X) - X))
    return out


def ecd_reference(problem: Problem, W: Callable[[int], Array], C: Callable[[Array], Array]) -> list[Array]:
    X = problem.starts()
    H, out = X, [X]
    for t in range(STEPS):
        new, s = W(t) @ H - LR * grads(problem, t, X), t + 1
        H = (1 - 2 / s) * H + (2 / s) * C((1 - s / 2) * X + (s / 2) * new)
        X = new
        out.append(X)
    return out


@pytest.mark.quick_cases("ring")
@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_choco_is_its_recurrence(topology: str) -> None:
    for seed, (n, codec) in enumerate([(2, "top-k/0.25"), (5, "sign"), (6, "int8/4")]):
        problem, used = Problem(n, seed), setting(choco, codec, gamma=0.3, topology=topology, island_size=2)
        assert_close(train(problem, used).xs, choco_reference(problem, weights_of_step(used, n), lossy(codec), 0.3))


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_dcd_and_ecd_are_their_recurrences(topology: str) -> None:
    for module, reference in ((dcd, dcd_reference), (ecd, ecd_reference)):
        for seed, (n, codec) in enumerate([(2, "fp16"), (5, "int8/4")]):
            problem = Problem(n, seed)
            used = setting(module, codec, topology=topology, island_size=2)
            assert_close(train(problem, used).xs, reference(problem, weights_of_step(used, n), lossy(codec)))


@pytest.mark.parametrize(("topology", "n"), [("ring", 5), ("complete", 4), ("one-peer-exponential", 5)])
def test_without_loss_all_are_gossip(topology: str, n: int) -> None:
    """Without compression DCD, ECD and CHOCO (gamma = 1) equal gossip, from unequal starting points."""
    for optimizer in (sgd, adamw):
        common = {"topology": topology, "optimizer": optimizer, "steps": STEPS, "buckets": 1}
        want = train(Problem(n, n), Setting(mixing=Gossip, **common)).xs  # type: ignore[arg-type]
        for module in (choco, dcd, ecd):
            assert_close(train(Problem(n, n), setting(module, **common)).xs, want)


@pytest.mark.parametrize("codec", ["top-k/0.25", "sign", "int4/4", "random-k/0.3/plain"])
def test_choco_keeps_the_workers_mean(codec: str) -> None:
    """mean(x)(t+1) = mean(x)(t) - lr mean(g)(t) for every codec and topology."""
    for topology in ("ring", "one-peer-exponential"):
        problem = Problem(5, seed=3)
        xs = train(problem, setting(choco, codec, topology=topology, buckets=1)).xs
        for t, (now, then) in enumerate(pairwise(xs)):
            np.testing.assert_allclose(then.mean(0), now.mean(0) - LR * grads(problem, t, now).mean(0), atol=1e-13)


@pytest.mark.parametrize("codec", ["top-k/0.25", "sign", "int4/4"])
def test_plain_averages_of_what_arrives_would_not_keep_it(codec: str) -> None:
    X = Problem(5, seed=3).starts()
    naive = weights_of_step(Setting(topology="ring"), 5)(0) @ lossy(codec)(X)
    assert np.abs(naive.mean(0) - X.mean(0)).max() > 0.01


def still(params: object, decay: bool) -> torch.optim.Optimizer:
    return torch.optim.SGD(params, lr=0.0)  # type: ignore[arg-type]


@pytest.mark.parametrize(("codec", "gamma"), [("top-k/0.25", 0.4), ("int8/4", 0.9)])
def test_choco_agrees_linearly_down_to_rounding(codec: str, gamma: float) -> None:
    """Consensus alone: the distance from the mean falls by a factor per step, and the mean stays."""
    used = setting(choco, codec, gamma=gamma, optimizer=still, steps=140, topology="ring", buckets=1)
    xs = train(Problem(3), used).xs
    distances = [float(np.linalg.norm(x - x.mean(0))) for x in xs]
    assert all(b < 0.02 * a or b < 1e-14 for a, b in pairwise(distances[::20])) and distances[-1] < 1e-14
    np.testing.assert_allclose(xs[-1].mean(0), xs[0].mean(0), rtol=0, atol=1e-14)


def test_on_a_quadratic_dcd_ends_where_gossip_does_and_ecd_near_it() -> None:
    """With fixed losses and graph, DCD's messages and errors vanish. ECD keeps sending extrapolations, whose errors
    average out with stochastic rounding but not with nearest rounding."""

    class Fixed(Problem):
        def terms(self, t: int, i: int) -> tuple[Array, Array]:
            return super().terms(0, i)

    def brisk(params: object, decay: bool) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.5)  # type: ignore[arg-type]

    cycle = Graph(graph.Options(edges=tuple((k, (k + 1) % 4) for k in range(4))))
    common = {"topology": cycle, "optimizer": brisk, "steps": 80, "buckets": 1}
    problem = Fixed(4, seed=1, ripple=0.0)
    want = train(problem, Setting(mixing=Gossip, **common)).xs[-1]  # type: ignore[arg-type]
    runs = ((dcd, "int8"), (ecd, "int8/256/random"), (ecd, "int8"))
    off = [float(np.abs(train(problem, setting(m, codec, **common)).xs[-1] - want).max()) for m, codec in runs]
    assert off[0] < 1e-9 and 1e-4 < off[1] < 0.01 and off[2] > 2 * off[1], off


def test_too_large_a_gamma_drives_workers_apart() -> None:
    """With gamma = 1 and one element per message consensus itself diverges, while the mean still stays."""
    used = setting(choco, "top-k/0.05", gamma=1.0, optimizer=still, steps=60, topology="complete")
    xs = train(Problem(3), replace(used, buckets=1)).xs
    distances = [float(np.linalg.norm(x - x.mean(0))) for x in xs]
    assert distances[-1] > 2 * distances[45] > 4 * distances[0]
    np.testing.assert_allclose(xs[-1].mean(0), xs[0].mean(0), atol=1e-9)


def test_parameters_that_overflow_end_the_run_with_advice() -> None:
    """Instead of sending what is not finite to all neighbours."""

    def wild(params: object, decay: bool) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=1e25)  # type: ignore[arg-type]

    used = setting(choco, "top-k/0.5", gamma=0.3, optimizer=wild, dtype=torch.float32)
    with pytest.raises(Diverged, match=r"peer 'p000\d' at step \d+: .*not finite.*mixing.gamma"):
        train(Problem(3), used)


def test_every_holder_has_the_owners_estimate_to_the_bit() -> None:
    """Replicas are updated by the very bytes that were sent."""
    for module, codec in ((choco, "top-k/0.25"), (choco, "random-k/0.3/plain"), (dcd, "int8/4"), (ecd, "fp16")):
        run = train(Problem(5), setting(module, codec, topology="ring", buckets=1))
        label = module.strategy.label
        owns = state_of(run, f"{label}.own")
        held = 0
        for i, (tensors, _) in enumerate(run.saved):
            for j in range(5):
                if f"mixing.{label}.{j}/a" in tensors:
                    assert torch.equal(tensors[f"mixing.{label}.{j}/a"].reshape(-1), torch.tensor(owns[j, :6])), (i, j)
                    held += 1
        assert held == 10  # two neighbours each on a ring of five
        if module is dcd:
            assert np.array_equal(owns, run.xs[-1])


def test_constant_weights_need_one_vector_for_all_neighbours() -> None:
    run = train(Problem(5), setting(choco, "top-k/0.25", topology="complete", gamma=0.2))
    kept = {key.split("/")[0] for tensors, _ in run.saved for key in tensors if key.startswith("mixing.")}
    assert kept == {"mixing.choco.own", "mixing.choco.sum"}
    owns, sums = state_of(run, "choco.own"), state_of(run, "choco.sum")
    np.testing.assert_allclose(sums, (owns.sum(0) - owns) / 5, atol=1e-14)


@pytest.mark.each_value_once
@pytest.mark.parametrize("module", [choco, dcd, ecd])
@pytest.mark.parametrize("topology", ["ring", "complete"])
def test_resumed_settled_and_stormy_runs_have_the_same_bits(module: object, topology: str) -> None:
    codec = {choco: "random-k/0.4/plain", dcd: "int8/4", ecd: "fp16"}[module]  # type: ignore[index]
    used = setting(module, codec, topology=topology, optimizer=adamw, steps=5, clip=2.0)
    assert_same_however_it_runs(Problem(4), used)


@pytest.mark.parametrize("module", [choco, dcd, ecd])
def test_a_lone_worker_is_the_plain_optimizer_to_the_bit(module: object) -> None:
    alone: Trained = train(Problem(1), setting(module, "int8", optimizer=adamw))
    plain = train(Problem(1), Setting(mixing=Alone, topology=None, optimizer=adamw, steps=STEPS))
    assert_same_bits(alone.xs, plain.xs)


def test_a_step_that_is_left_out_still_mixes() -> None:
    problem = Problem(4, broken={3: 2})
    xs = train(problem, setting(choco, "top-k/0.5", gamma=0.3)).xs
    assert all(np.isfinite(x).all() for x in xs) and not np.array_equal(xs[3][2], xs[4][2])


def test_codecs_that_cannot_work_are_refused_with_the_reason() -> None:
    for options, why in (
        (lambda: choco.Options(codec="random-k/0.01"), "does not shrink the error"),
        (lambda: ecd.Options(codec="top-k/0.01"), "grows with every step"),
        (lambda: dcd.Options(codec="zip"), "no codec 'zip'"),
        (lambda: choco.Options(gamma=1.5), "less than or equal to 1"),
    ):
        with pytest.raises(ValidationError, match=why):
            options()
    context = Context(world=None, blocks=(), gate=None, topology=None, options=choco.Options())  # type: ignore[arg-type]
    with pytest.raises(UserError, match="needs a topology"):
        choco.Choco(context)
