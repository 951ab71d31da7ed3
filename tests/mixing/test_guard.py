"""A worker that sends an unusable contribution is excluded and reported, and the round continues."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from mixing import oracles
from mixing.compressed import assert_close
from mixing.harness import Problem, Setting, Trained, lied_to, topology_of, train
from shoal.core.world import Payload, Tag
from shoal.mixing import all_reduce, direct_all_reduce, gossip
from shoal.mixing.gossip import Gossip
from shoal.systems.ad_psgd import ad_psgd
from shoal.systems.local_sgd import local_sgd
from shoal.systems.sparse_loco import sparse_loco
from shoal.topology import Topology
from shoal.utils.units import WrongValueError

pytestmark = pytest.mark.system

LIAR = "p0001"
LIES = {
    "nan": lambda x: torch.full_like(x, torch.nan),
    "infinite": lambda x: x / 0.0,
    "exploding": lambda x: 1e4 * x,
    "another shape": lambda x: x[:-1].clone(),
}


def lying(spoil: Callable[[Tensor], Tensor], way: str = "") -> Callable[[Tag, Payload], Payload]:
    """Corrupts the first tensor of each message from step 2 on; with `way`, only on that hop."""

    def of(tag: Tag, body: Payload) -> Payload:
        if tag.step < 2 or (way and way not in tag.part):
            return body
        return Payload((spoil(body.tensors[0]), *body.tensors[1:]), body.nbytes, body.codec)

    return of


def refusals(run: Trained) -> dict[str, list[Mapping[str, Any]]]:
    """Peer → the exclusions in its log."""
    found = {p: [e.fields for e in trace.events if e.kind == "refused"] for p, trace in run.simulation.traces.items()}
    return {peer: fields for peer, fields in found.items() if fields}


def without(topology: Topology, n: int, *, liar: int, since: int) -> Callable[[int], np.ndarray]:
    """W with the Byzantine worker's weight moved to each row's diagonal."""
    peers = [f"p{i:04d}" for i in range(n)]

    def weights(t: int) -> np.ndarray:
        w = np.zeros((n, n))
        for i, me in enumerate(peers):
            for peer, weight in topology.takes(peers, {}, t, me).items():
                j = peers.index(peer)
                w[i, i if j == liar and t >= since else j] += weight
        return w

    return weights


@pytest.mark.quick_cases("none-nan")
@pytest.mark.each_value_once
@pytest.mark.parametrize("lie", LIES)
@pytest.mark.parametrize("codec", ["none", "fp16"])
def test_neighbours_go_on_with_their_own_weight(lie: str, codec: str) -> None:
    """Equal to a run whose W ignores the Byzantine worker. Each of its two neighbours reports it once."""
    problem, options = Problem(5, seed=3), gossip.Options(mean="guarded", order="adapt-then-combine", codec=codec)
    s = Setting(mixing=lied_to(Gossip, LIAR, lying(LIES[lie])), options=options, steps=5)
    run = train(problem, s)
    ring = topology_of(s)
    assert ring is not None
    if codec == "none":
        W, sgd = without(ring, 5, liar=1, since=2), [oracles.sgd(0.1)] * 5
        assert_close(run.xs, oracles.adapt_then_combine(problem.starts(), W, problem.gradient, sgd, s.steps))
    assert np.isfinite(run.xs[-1]).all()
    said = {peer: [(f["source"], f["step"]) for f in fields] for peer, fields in refusals(run).items()}
    assert said == {"p0000": [(LIAR, 2)], "p0002": [(LIAR, 3)]}  # on a ring of five they meet it in turns


@pytest.mark.parametrize("lie", LIES)
def test_a_common_mean_is_of_the_others(lie: str) -> None:
    """All workers get the same bits, as if the Byzantine worker had sent nothing."""
    options = sparse_loco.Options(mean="guarded", period=2, codec="none", decay=0.0)
    problem = Problem(5, seed=4, equal_start=True)
    make = lied_to(sparse_loco.strategy, LIAR, lying(LIES[lie]))
    run = train(problem, Setting(mixing=make, options=options, topology=None, steps=4))
    honest = [0, 2, 3, 4]
    assert all(np.array_equal(run.xs[4][i], run.xs[4][0]) for i in honest)
    moved = np.stack([run.xs[2][i] - 0.1 * problem.gradient(2, i, run.xs[2][i]) for i in honest])
    moved = np.stack([x - 0.1 * problem.gradient(3, i, x) for i, x in zip(honest, moved, strict=True)])
    np.testing.assert_allclose(run.xs[4][0], moved.mean(0), rtol=0, atol=1e-12)
    assert {f["source"] for fields in refusals(run).values() for f in fields} == {LIAR}


@pytest.mark.each_value_once
@pytest.mark.parametrize("mixing", [all_reduce, direct_all_reduce])
@pytest.mark.parametrize("n", [1, 2, 4])
def test_whose_gradient_is_not_finite_leaves_itself_out(mixing: Any, n: int) -> None:
    """The step is as if that worker had no samples; if all gradients are non-finite, no worker moves."""
    problem = Problem(n, seed=6, equal_start=True, broken={2: 0})
    run = train(problem, Setting(mixing=mixing.strategy, topology=None, steps=5, simulation={"open": True}))
    x = problem.start(0)
    for t in range(5):
        able = [i for i in range(n) if t != 2 or i != 0]
        x = x - 0.1 * np.mean([problem.gradient(t, i, x) for i in able], axis=0) if able else x
        np.testing.assert_allclose(run.xs[t + 1], np.stack([x] * n), rtol=0, atol=1e-12)
    assert [f["source"] for f in refusals(run).get("p0000", [])] == ["p0000"]


@pytest.mark.parametrize("lie", ["nan", "infinite", "another shape"])
def test_owners_of_chunks_add_what_can_be_added(lie: str) -> None:
    """The sum is that of the other workers."""
    make = lied_to(direct_all_reduce.strategy, LIAR, lying(LIES[lie], "up"))
    run = train(Problem(4, seed=6, equal_start=True), Setting(mixing=make, topology=None, simulation={"open": True}))
    assert all(np.array_equal(x, np.broadcast_to(x[0], x.shape)) and np.isfinite(x).all() for x in run.xs)
    assert {f["source"] for fields in refusals(run).values() for f in fields} == {LIAR}


@pytest.mark.parametrize("lie", LIES)
def test_a_pair_in_which_one_lies_goes_on_with_its_own(lie: str) -> None:
    make = lied_to(ad_psgd.strategy, LIAR, lying(LIES[lie]))
    with_guard = type("Guarded", (ad_psgd.Options,), {"__annotations__": {"mean": str}, "mean": "guarded"})
    run = train(Problem(4), Setting(mixing=make, options=with_guard(), topology=None))
    honest = np.delete(run.xs[-1], 1, axis=0)
    assert np.isfinite(honest).all()
    assert np.abs(honest).max() < 100


@pytest.mark.parametrize("mixing", [gossip, local_sgd, sparse_loco])
def test_among_the_honest_a_guard_changes_no_bit(mixing: Any) -> None:
    topology = "ring" if mixing is gossip else None
    runs = [
        train(
            Problem(4, seed=5, equal_start=True),
            Setting(mixing=mixing.strategy, options=mixing.Options(mean=mean), topology=topology, steps=9),
        )
        for mean in ("plain", "guarded")
    ]
    assert all(np.array_equal(a, b) for a, b in zip(runs[0].xs, runs[1].xs, strict=True))
    assert not refusals(runs[1])


def test_what_a_mean_may_be_called() -> None:
    for good in ("centred-clipping", "centred-clipping/0.5", "trimmed-mean/0.25", "guarded"):
        assert gossip.Options(mean=good).mean == good
    for wrong, hint in (
        ("trimed-mean", "trimmed-mean"),
        ("trimmed-mean/0.5", "between 0 and 0.5"),
        ("guarded/2", "no number"),
        ("centred-clipping/-1", "a positive radius"),
    ):
        with pytest.raises((WrongValueError, ValueError), match=hint):
            gossip.Options(mean=wrong)
    with pytest.raises(ValueError, match="trimming would leave nothing"):
        sparse_loco.Options(mean="trimmed-mean")
