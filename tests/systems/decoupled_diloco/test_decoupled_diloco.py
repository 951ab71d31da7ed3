"""Decoupled DiLoCo against its definition, and with slow, frozen or failed workers."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from pydantic import ValidationError

from mixing.compressed import SLICES, lossy, state_of
from mixing.harness import Array, D, Problem, Setting, adamw, lied_to, train
from mixing.test_gossip import assert_close, assert_same_bits
from mixing.test_local import numpy_adamw
from mixing.test_timing import spans, time_only
from shoal.core.world import Key, Payload, Tag
from shoal.errors import BadMessage
from shoal.mixing._merge import rda, weighted_mean
from shoal.mixing.fit import Setting as FitTo
from shoal.mixing.fit import traits_of, unfit
from shoal.simulation.virtual.faults import Freeze, Jitter
from shoal.systems.decoupled_diloco import decoupled_diloco as decoupled
from shoal.systems.diloco import diloco
from shoal.systems.shared.quorum_rounds import HIDDEN, LeadTracker, grace
from soak import some
from systems.ad_psgd.test_ad_psgd import assert_replayed
from systems.hop.test_hop import storm

pytestmark = pytest.mark.system

NEAR = {"latency": 1e-4, "bandwidth": 1e9}


def setting(steps: int = 13, **options: Any) -> Setting:
    chosen = decoupled.Options(**{"codec": "none", "period": 4, "merge": "mean", **options})
    return Setting(mixing=decoupled.strategy, options=chosen, topology=None, steps=steps, optimizer=adamw)


# -------------------------------------------------------------------------------------------------------- merging


@pytest.mark.quick
def test_rda_keeps_the_length_that_a_plain_mean_loses() -> None:
    for m in (1, 2, 4, 8):
        apart = list(3.0 * torch.eye(m, 12, dtype=torch.float64))
        assert float(rda([apart], [1.0] * m)[0].norm()) == pytest.approx(3.0)
        assert float(weighted_mean(apart, [1.0] * m).norm()) == pytest.approx(3.0 / m**0.5)
    pair = [torch.tensor([1.0, 0.0]), torch.tensor([0.0, 1.0])]
    torch.testing.assert_close(rda([pair], [4.0, 1.0])[0], torch.tensor([0.9701, 0.2425]), atol=1e-4, rtol=0)
    torch.testing.assert_close(weighted_mean(pair, [4.0, 1.0]), torch.tensor([0.8, 0.2]))


def test_who_weighs_nothing_is_not_there() -> None:
    vectors = list(torch.randn(3, 5, generator=torch.Generator().manual_seed(0)))
    for merge in (lambda group, weights: rda([group], weights)[0], weighted_mean):
        torch.testing.assert_close(merge(vectors, [2.0, 0.0, 1.0]), merge(vectors[::2], [2.0, 1.0]))
        assert not merge(vectors, [0.0, 0.0, 0.0]).any()
    assert not rda([[vectors[0], -vectors[0]]], [1.0, 1.0])[0].any()
    assert torch.equal(weighted_mean(vectors, [0.3] * 3), (vectors[0] + vectors[1] + vectors[2]) / 3)


# ---------------------------------------------------------------------------------------------------------- values


@pytest.mark.parametrize("buckets", [2, 3])
@pytest.mark.parametrize(("n", "bits"), [(1, True), (2, True), (5, False)])
def test_with_all_and_without_overlap_it_is_diloco(n: int, bits: bool, buckets: int) -> None:
    """To the bit where the order of additions, which is a ring's there, cannot differ."""
    problem = Problem(n, seed=n, equal_start=True)
    s = replace(setting(9, overlap=0, fragments=1, quorum=n), buckets=buckets)
    plain = replace(s, mixing=diloco.strategy, options=diloco.Options(period=4, outer_momentum=0.5))
    (assert_same_bits if bits else assert_close)(train(problem, s).xs, train(problem, plain).xs)


def by_its_algorithm(problem: Problem, s: Setting, weights: Sequence[float]) -> list[Array]:
    """X(0), X(1), … if no worker is late."""
    o = s.options
    assert isinstance(o, decoupled.Options)
    C = lossy(o.codec, SLICES)
    local, xs = [numpy_adamw() for _ in range(problem.n)], [problem.starts()]
    theta, m, memory = problem.start(0), np.zeros(D), np.zeros((problem.n, D))
    said = dict[int, Array]()
    for t in range(s.steps):
        X = np.stack([local[i](x, problem.gradient(t, i, x)) for i, x in enumerate(xs[-1])])
        for k, part in enumerate(SLICES[::-1]):  # the last parameter is ready first
            due = t + 1 - k * o.period // 3
            if k in said and (due - o.overlap) % o.period == 0:
                moved = said.pop(k)[:, part]
                lengths = np.linalg.norm(moved, axis=1)
                merged = np.average(moved, axis=0, weights=weights)
                if o.merge == "rda":
                    way = np.average(moved / lengths[:, None], axis=0, weights=weights)
                    merged = way / np.linalg.norm(way) * np.average(lengths, weights=weights)
                m[part] = o.outer_momentum * m[part] + merged
                theta[part] -= o.outer_lr * (merged + o.outer_momentum * m[part])
                X[:, part] = o.kept * X[:, part] + (1 - o.kept) * theta[part]
            if due % o.period == 0 and due >= 0:
                wanted = theta - X + memory
                said[k] = C(wanted)
                memory[:, part] = (wanted - said[k])[:, part]
        xs.append(X)
    return xs


@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [1, 2, 4])
@pytest.mark.parametrize(
    "options",
    [
        {"overlap": 1, "keep": 0.9},
        {"overlap": 3, "merge": "rda", "plain": ()},
        {"overlap": 2, "codec": "int8/4", "keep": 0.25},
        {"overlap": 1, "codec": "top-signs/2/8", "outer_lr": 1.0, "outer_momentum": 0.0},
    ],
)
def test_it_is_its_algorithm(n: int, options: dict[str, Any]) -> None:
    """Contributions count by tokens and speed: as the square of a worker's share, since all do as many steps."""
    problem, shares = Problem(n, seed=n, equal_start=True), [1.0, 0.5, 1.5, 1.0][:n]
    s = replace(setting(quorum=n, **options), cluster=NEAR, weights=shares, buckets=3)
    assert_close(train(problem, s).xs[:12], by_its_algorithm(problem, s, np.square(shares).tolist())[:12], 1e-11)


def test_embeddings_take_the_plain_mean() -> None:
    problem = Problem(3, equal_start=True)
    ways = {"mean": setting(), "rda": setting(merge="rda", plain=()), "but a": setting(merge="rda", plain=("a*",))}
    x = {way: train(problem, replace(s, steps=6, cluster=NEAR)).xs[-1] for way, s in ways.items()}
    a, others = slice(0, 6), slice(6, D)
    assert np.array_equal(x["but a"][:, a], x["mean"][:, a]) and not np.array_equal(x["rda"][:, a], x["mean"][:, a])
    assert np.array_equal(x["but a"][:, others], x["rda"][:, others])


def test_fragments_have_about_as_many_bytes() -> None:
    sizes: dict[Key, int] = {(str(k),): size for k, size in enumerate([7, 1, 5, 3, 9, 2, 4, 5])}
    packed = diloco._balanced_fragments(sizes, 3)
    filled = [sum(size for key, size in sizes.items() if packed[key] == p) for p in range(3)]
    assert filled == [12, 12, 12]


# ------------------------------------------------------------------------------------------------------------ time


def test_a_round_stays_open_only_while_that_is_hidden() -> None:
    assert grace(hidden_s=2.0, quorum_s=0.5, travel_s=0.5) == pytest.approx(HIDDEN)
    assert grace(hidden_s=2.0, quorum_s=1.5, travel_s=0.6) == 0.0


def test_the_front_is_who_is_furthest_at_its_own_pace() -> None:
    front = LeadTracker(10)
    assert (front.steps, front.step_s) == (0, None)
    for steps, now in ((4, 1.0), (8, 3.0), (6, 3.1)):
        front.record(steps, now)
    assert (front.steps, front.step_s) == (8, 0.5)
    front.record(20, 4.2)
    assert front.step_s == pytest.approx(0.1)
    front.pause()
    assert (front.steps, front.step_s) == (20, None)


def run_times(s: Setting, n: int, steps: int, **simulation: Any) -> tuple[dict[str, float], dict[str, int]]:
    """When each worker has computed its last step, and how many it has computed."""
    run = train(Problem(n, equal_start=True), replace(s, cluster=NEAR, steps=steps, simulation=simulation, buckets=1))
    ends = {
        peer: [x.stop for x in trace.spans if x.name == "backward"] for peer, trace in run.simulation.traces.items()
    }
    anchors = state_of(run, diloco.ANCHOR)
    assert np.array_equal(anchors, np.broadcast_to(anchors[0], anchors.shape)), "all follow the same rounds"
    return {peer: max(found) for peer, found in ends.items()}, {peer: len(found) for peer, found in ends.items()}


@pytest.mark.parametrize("slow", some(["p0000", "p0002"], 1))
def test_who_is_slow_or_frozen_holds_up_nobody(slow: str) -> None:
    """A worker that computes four times as long, or sleeps for 20 of the 40 steps. It is done with the others."""
    s = setting(period=8)
    alone, _ = run_times(s, 4, 40)
    calm = max(alone.values())
    late, steps = run_times(s, 4, 40, jitter=Jitter(kind="none", straggler=slow, slowdown=4.0))
    assert max(end for peer, end in late.items() if peer != slow) < 1.001 * calm
    assert late[slow] < 1.2 * calm and steps.pop(slow) <= 13 and set(steps.values()) == {40}
    frozen, steps = run_times(s, 4, 40, faults=[Freeze(slow, 0.3 * calm, 0.5 * calm)])
    assert max(frozen.values()) < 1.1 * calm and 18 <= steps.pop(slow) <= 30 and set(steps.values()) == {40}


def test_who_may_not_leave_out_steps_does_them_all() -> None:
    _, steps = run_times(setting(catch_up=False), 3, 8, jitter=Jitter(kind="none", straggler="p0001", slowdown=4.0))
    assert set(steps.values()) == {8}


# ------------------------------------------------------------------------------------------------------- schedules


def endures(seeds: Iterable[int]) -> None:
    """Every run ends with equal outer states, and its log replays to the same bits under other delays."""
    for seed in seeds:
        n = 1 + seed % 6
        weather, other = (
            storm(k, jitter=Jitter(kind="exponential", spread=0.9, straggler=f"p{k % n:04d}", slowdown=6.0, seed=k))
            for k in (seed, 10_001 + seed)
        )
        options = {
            "period": 2 + seed % 3,
            "overlap": seed % 2,
            "quorum": (None, 1, n)[seed % 5 % 3],
            "codec": ("none", "int8/4", "top-signs/2/8")[seed % 7 % 3],
            "merge": ("rda", "mean")[seed % 2],
            "catch_up": seed % 4 > 0,
        }
        problem, s = Problem(n, seed=seed, equal_start=True), replace(setting(9, **options), simulation=weather)
        run = train(problem, s)
        anchors = state_of(run, diloco.ANCHOR)
        assert len(run.xs) == 10 and np.array_equal(anchors, np.broadcast_to(anchors[0], anchors.shape))
        assert_replayed(problem, run, replace(s, simulation=other))


def test_no_weather_stops_it_or_its_replay() -> None:
    endures(some(range(60), 4))


@pytest.mark.slow
@pytest.mark.parametrize("part", range(10))
def test_no_weather_stops_it_or_its_replay_in_thousands_of_runs(part: int) -> None:
    endures(range(300 * part, 300 * part + 300))


def test_it_may_settle_after_every_step() -> None:
    run = train(Problem(4, equal_start=True), replace(setting(), settle_each_step=True))
    assert np.isfinite(run.xs[-1]).all()


@pytest.mark.parametrize("options", [{"codec": "int4"}, {"codec": "none"}, {"overlap": 0}])
def test_timing_mode_sends_the_same(options: dict[str, Any]) -> None:
    """With no round pending at the end, because a timing-only worker would not receive it."""
    s = replace(setting(**{"quorum": 4, "period": 6, "overlap": 1, **options}), cluster=NEAR)
    assert spans(time_only(s, steps=s.steps)) == spans(train(Problem(4, equal_start=True), s).simulation)


# --------------------------------------------------------------------------------------------------------- refusals


def test_what_makes_no_sense_is_refused() -> None:
    for options in ({"overlap": 24}, {"quorum": 0}, {"merge": "sum"}, {"codec": "random-k/0.1"}, {"keep": 1.0}):
        with pytest.raises(ValidationError):
            decoupled.Options.model_validate(options)
    stages = FitTo(stages=True)
    assert list(unfit("decoupled-diloco", traits_of("decoupled-diloco", None), stages))
    assert not list(unfit("decoupled-diloco", traits_of("decoupled-diloco", decoupled.Options(catch_up=False)), stages))
    assert not decoupled.Options().not_in_a_loop and decoupled.Options(catch_up=True).not_in_a_loop


def test_nonsense_from_a_peer_is_refused_with_its_name() -> None:
    def no_steps(tag: Tag, body: Payload) -> Payload:
        said = tag.kind.startswith("learnt")
        return replace(body, tensors=(*body.tensors[:-1], torch.tensor([0.0, 2.0]).double())) if said else body

    s = setting()
    with pytest.raises(BadMessage, match=r"p0001.*2 tokens in 0 steps"):
        train(Problem(3, equal_start=True), replace(s, mixing=lied_to(decoupled.strategy, "p0001", no_steps)))


def test_in_a_guarded_mean_nonsense_does_not_count() -> None:
    """The contribution is ignored: all workers continue with equal outer states and report its sender."""

    def nonsense(tag: Tag, body: Payload) -> Payload:
        first = body.tensors[0] * torch.nan if tag.kind.startswith("learnt") else body.tensors[0]
        return replace(body, tensors=(first, *body.tensors[1:]))

    s = setting(mean="guarded", quorum=3)
    run = train(Problem(3, equal_start=True), replace(s, mixing=lied_to(decoupled.strategy, "p0001", nonsense)))
    anchors = state_of(run, diloco.ANCHOR)
    assert np.isfinite(anchors).all() and np.array_equal(anchors, np.broadcast_to(anchors[0], anchors.shape))
    refused = [e.fields["source"] for t in run.simulation.traces.values() for e in t.events if e.kind == "refused"]
    assert set(refused) == {"p0001"}
