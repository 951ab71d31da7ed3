"""AD-PSGD against its definition: values from its log, consensus, any schedule, timing, replay and failures."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from mixing.harness import Array, Problem, Setting, Trained, adamw, lied_to, train
from mixing.test_gossip import assert_close, assert_same_bits
from mixing.test_local import LR
from shoal.core.world import Payload, Tag, dense
from shoal.errors import BadMessage, Diverged, PeerLost
from shoal.simulation.virtual.faults import Crash, Jitter
from shoal.simulation.virtual.simulation import recorded_takes
from shoal.systems.ad_psgd import ad_psgd
from shoal.systems.ad_psgd.ad_psgd import ASK, AdPsgd
from soak import some
from systems.hop.test_hop import storm

pytestmark = pytest.mark.system

ORDERS = ["fixed", "random"]
PARTS = 2
"""Buckets of the problem's model."""


def setting(order: Any, staleness: int | None = None, **more: Any) -> Setting:
    return Setting(mixing=AdPsgd, options=ad_psgd.Options(order=order, staleness=staleness), topology=None, **more)


def still(params: Any, decay: bool) -> torch.optim.Optimizer:
    return torch.optim.SGD(params, lr=0.0)


# -------------------------------------------------------------------------------------------------------- values


def turns_of(run: Trained, peer: str) -> list[list[tuple[str, int, int]]]:
    """Bucket → a passive worker's events in order: ("ask", active, step), or ("own", k, 0) for its k-th access."""
    peers, found = sorted(run.simulation.traces), []
    for block in range(PARTS):
        name = f"block-{block}"
        asks = [
            ("ask", peers.index(e.fields["source"]), e.fields["step"])
            for e in run.simulation.traces[peer].events
            if e.kind == "take" and e.fields["message_kind"] == f"{ASK} {name}"
        ]
        order: list[tuple[str, int, int]] = []
        own = 0
        for event in run.simulation.traces[peer].events:
            if event.kind != "decision" or not event.fields["what"].endswith(name):
                continue
            if event.fields["what"].startswith("ad-own"):
                assert event.fields["choice"] == own
                order.append(asks.pop(0))
            else:
                assert event.fields["choice"] == len(order) - own
                order.append(("own", own, 0))
                own += 1
        found.append(order)
    return found


def rerun(problem: Problem, run: Trained, steps: int, lr: float = LR) -> Array:
    """All workers' last parameters, from plain arithmetic on the log: averages one at a time, gradients as old as
    they were."""
    n, peers = problem.n, sorted(run.simulation.traces)
    X = problem.starts()
    parts = np.split(np.arange(X.shape[1]), [6])
    slices: dict[str, Any] = {f"block-{k}": part for k, part in enumerate(blocks_in_order(parts))}
    left = {i: [list(turns) for turns in turns_of(run, peers[i])] for i in range(1, n, 2)}
    shown = X.copy()  # what passes read
    step_of, asked, gradient = dict.fromkeys(range(n), 0), {}, {}
    answers: dict[tuple[int, int, int], Array] = {}
    moved = True
    while moved:
        moved = False
        for i in range(0, n, 2):  # active: ask with all blocks, then step with all answers
            t = step_of[i]
            if t == steps:
                continue
            if asked.get(i) != t:
                asked[i], moved = t, True
                gradient[i] = problem.gradient(t, i, X[i])
            if all((i, t, b) in answers for b in range(PARTS)):
                for b, part in enumerate(slices.values()):
                    X[i][part] = answers[i, t, b]
                X[i] -= lr * gradient[i]
                step_of[i], moved = t + 1, True
        for i, blocks in left.items():
            for b, turns in enumerate(blocks):
                part = list(slices.values())[b]
                while turns:
                    what, k, t = turns[0]
                    if what == "ask":
                        if asked.get(k) != t:
                            break
                        X[i][part] = answers[k, t, b] = (X[i][part] + X[k][part]) / 2
                    elif k % 2 == 0:  # the passes read it from now on
                        if owes_a_step(left, i, k):
                            break
                        shown[i][part] = X[i][part]
                    else:
                        if not all_shown(left, i, k):
                            break
                        X[i][part] -= lr * problem.gradient((k - 1) // 2, i, shown[i])[part]
                    turns.pop(0)
                    moved = True
    assert not any(turns for blocks in left.values() for turns in blocks)
    assert {step_of[i] for i in range(0, n, 2)} == {steps}
    return X


def staleness(problem: Problem, run: Trained) -> int:
    """How many averages the oldest gradient of a passive worker missed."""
    peers, oldest = sorted(run.simulation.traces), 0
    for i in range(1, problem.n, 2):
        for turns in turns_of(run, peers[i]):
            places = [n for n, turn in enumerate(turns) if turn[0] == "own"]
            oldest = max(oldest, *(b - a - 1 for a, b in zip(places[::2], places[1::2], strict=True)))
    return oldest


def all_shown(left: dict[int, list[list[tuple[str, int, int]]]], i: int, k: int) -> bool:
    """Whether every bucket of worker i was read by the pass whose gradient event k applies."""
    return not any(("own", k - 1, 0) in turns for turns in left[i])


def owes_a_step(left: dict[int, list[list[tuple[str, int, int]]]], i: int, k: int) -> bool:
    """Whether some bucket of worker i has yet to take the step before event k."""
    return any(("own", k - 1, 0) in turns for turns in left[i])


def blocks_in_order(parts: list[Any]) -> list[Any]:
    """Buckets become ready from the last parameter to the first."""
    return parts[::-1]


@pytest.mark.quick_cases("2-fixed")
@pytest.mark.each_value_once
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("n", [2, 3, 5, 6])
def test_it_is_what_the_log_says(order: str, n: int) -> None:
    for seed in some(range(3), 1):
        problem = Problem(n, seed=seed)
        run = train(problem, setting(order, steps=9, simulation=storm(seed)))
        final = np.stack([_flat(tensors) for tensors, _ in run.saved])
        assert_close([final], [rerun(problem, run, 9)])


def _flat(tensors: dict[str, torch.Tensor]) -> Array:
    return torch.cat([tensors[f"model/{name}"].double().reshape(-1) for name in ("a", "b", "c")]).numpy()


@pytest.mark.each_value_once
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("bound", [1, 2])
def test_a_gradient_is_no_older_than_the_bound(order: str, bound: int) -> None:
    """Whichever worker is slow, and also where the bound is reached; what is computed is what the log says."""
    reached, unbound = 0, 0
    for seed in some(range(6), 3):
        problem = Problem(2 + seed % 4, seed=seed)
        jitter = Jitter(kind="exponential", spread=0.5, straggler="p0001", slowdown=6.0, seed=seed)
        run = train(problem, setting(order, bound, steps=9, simulation=storm(seed, jitter=jitter)))
        reached = max(reached, staleness(problem, run))
        free = train(problem, setting(order, steps=9, simulation=storm(seed, jitter=jitter)))
        unbound = max(unbound, staleness(problem, free))
        final = np.stack([_flat(tensors) for tensors, _ in run.saved])
        assert_close([final], [rerun(problem, run, 9)])
    assert reached == bound < unbound


@pytest.mark.each_value_once
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("n", [2, 5])
def test_without_steps_the_sum_stays_and_the_spread_never_grows(order: str, n: int) -> None:
    for seed in some(range(3), 1):
        problem = Problem(n, seed=seed)
        run = train(problem, setting(order, steps=30, optimizer=still, buckets=1, simulation=storm(seed)))
        final = np.stack([_flat(tensors) for tensors, _ in run.saved])
        np.testing.assert_allclose(final.sum(0), problem.starts().sum(0), rtol=0, atol=1e-12)
        before, after = np.ptp(problem.starts(), axis=0), np.ptp(final, axis=0)
        assert (after <= before + 1e-12).all() and after.max() < 0.5 * before.max()


def assert_replayed(problem: Problem, run: Trained, s: Setting) -> None:
    """Replaying the log of `run` under the delays of `s` gives the same bits."""
    takes = recorded_takes(event for trace in run.simulation.traces.values() for event in trace.events)
    again = train(problem, replace(s, simulation={**s.simulation, "arrivals": takes}))
    assert_same_bits(again.xs, run.xs)
    assert all(
        torch.equal(a[name], b[name]) for (a, _), (b, _) in zip(again.saved, run.saved, strict=True) for name in a
    )


@pytest.mark.each_value_once
@pytest.mark.parametrize("bound", [None, 1])
@pytest.mark.parametrize("order", ORDERS)
def test_a_run_is_replayed_to_the_bit_whatever_the_weather(order: str, bound: int | None) -> None:
    problem = Problem(5, seed=4)
    s = setting(order, bound, steps=6, optimizer=adamw, clip=2.0, simulation=storm(0))
    run = train(problem, s)
    assert_replayed(problem, run, replace(s, simulation=storm(5), settle_each_step=True))
    live = train(problem, replace(s, simulation=storm(5))).xs
    assert not all(np.array_equal(a, b) for a, b in zip(live, run.xs, strict=True)), "the weather must matter"


def test_one_worker_is_the_plain_optimizer() -> None:
    problem = Problem(1)
    plain = train(problem, Setting(topology="complete"))
    assert_same_bits(train(problem, setting("fixed")).xs, plain.xs)


def test_sixteen_bits_are_averaged_in_more() -> None:
    run = train(Problem(4), setting("random", dtype=torch.bfloat16, steps=3))
    assert all(tensor.dtype == torch.bfloat16 for tensors, _ in run.saved for tensor in tensors.values() if tensor.ndim)


# ----------------------------------------------------------------------------------------------------- schedules


def endures(seeds: Iterable[int]) -> None:
    """Every run ends, and its log gives the same bits when another worker is slow and other messages are late."""
    for seed in seeds:
        n, order = 2 + seed % 6, ORDERS[seed % 2]
        weather, other = (
            storm(k, jitter=Jitter(kind="exponential", spread=0.9, straggler=f"p{k % n:04d}", slowdown=6.0, seed=k))
            for k in (seed, 10_001 + seed)
        )
        bound, buckets = (None, 1, 3)[seed % 5 % 3], 1 if seed % 3 else 3
        s = setting(order, bound, steps=4, buckets=buckets, simulation=weather)
        problem = Problem(n, seed=seed)
        run = train(problem, s)
        assert len(run.xs) == 5
        assert_replayed(problem, run, replace(s, simulation=other))


def test_no_order_of_messages_and_no_slow_worker_stops_it_or_its_replay() -> None:
    endures(some(range(30), 6))


@pytest.mark.slow
@pytest.mark.parametrize("part", range(10))
def test_no_order_of_messages_stops_it_or_its_replay_in_thousands_of_runs(part: int) -> None:
    endures(range(300 * part, 300 * part + 300))


@pytest.mark.each_value_once
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("slow", ["p0000", "p0001"])
def test_a_slow_worker_slows_nobody_down(order: str, slow: str) -> None:
    """One that computes four times as long, active or passive; under delay-by-one it would slow all."""
    jitter = Jitter(kind="none", straggler=slow, slowdown=4.0)
    cluster = {"latency": 0.0001, "bandwidth": 1e9}

    def seconds(s: Setting) -> dict[str, float]:
        run = train(Problem(6), replace(s, cluster=cluster, simulation={"jitter": jitter}, steps=8, buckets=1))
        traces = run.simulation.traces
        return {p: max(x.stop for x in trace.spans if x.name == "backward") for p, trace in traces.items()}

    found = seconds(setting(order))
    others = max(found[peer] for peer in found if peer != slow)
    assert others < 1.1 * min(found.values()) and found[slow] > 3.5 * others
    waits = seconds(Setting(topology="complete"))
    assert min(waits.values()) > 3.0 * others


# -------------------------------------------------------------------------------------------------------- losses


def test_a_lost_worker_is_named() -> None:
    for lost in ("p0000", "p0001"):
        s = setting("fixed", steps=20, simulation={"faults": [Crash(lost, 0.2)]})
        with pytest.raises(PeerLost, match=lost):
            train(Problem(4), s)


def test_whoever_holds_what_is_not_finite_is_named() -> None:
    for worker in (0, 1):
        s = setting("fixed", refuse_nonfinite=False, steps=4)
        with pytest.raises((Diverged, BadMessage), match=f"p000{worker}"):
            train(Problem(2, broken={1: worker}), s)


def test_another_shape_is_refused() -> None:
    def shorter(tag: Tag, body: Payload) -> Payload:
        return dense(*(part[:-1] for part in body.tensors))

    s = setting("fixed", steps=2)
    with pytest.raises(BadMessage, match=r"got \(\d+,\) torch.float64, expected"):
        train(Problem(2), replace(s, mixing=lied_to(AdPsgd, "p0000", shorter)))
