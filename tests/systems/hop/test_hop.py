"""Hop against its definition: values, replay, failures and option checks."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any

import numpy as np
import pytest

from mixing.harness import Array, Problem, Setting, Trained, adamw, lied_to, sgd, train
from mixing.test_gossip import Custom, assert_close, assert_same_bits
from mixing.test_local import LR
from mixing.test_timing import spans, time_only
from shoal.core.world import Payload, Tag, dense
from shoal.errors import BadMessage, Diverged, PeerLost, UserError
from shoal.simulation.virtual.faults import Crash, Delay, Jitter
from shoal.simulation.virtual.simulation import recorded_takes
from shoal.systems.hop import hop
from shoal.systems.hop.hop import UPDATE, Hop
from systems.hop.hop_reference import Rules, rerun

pytestmark = pytest.mark.system

RULES = {
    "plain": Rules(),
    "tokens": Rules(max_gap=2),
    "stale": Rules(staleness=2),
    "stale, tokens": Rules(max_gap=3, staleness=2),
    "backup": Rules(max_gap=3, backup=1),
    "backup, stale": Rules(max_gap=2, backup=1, staleness=1),
    "backup, skip": Rules(max_gap=4, backup=1, skip=3),
    "stale, skip": Rules(max_gap=4, staleness=3, skip=10),
}
EXACT = ["plain", "tokens"]
"""Rules under which the updates used depend only on the step."""


def circulant(n: int, *offsets: int, seed: int = 0) -> Array:
    """Worker i takes from i - offset, in weights of its offset; doubly stochastic, and directed unless both ways."""
    shares = np.random.default_rng([seed, n]).dirichlet(np.ones(len(offsets) + 1))
    return sum(
        (s * np.roll(np.eye(n), offset, axis=0) for s, offset in zip(shares, (0, *offsets), strict=True)),
        np.zeros((n, n)),
    )


def topology(W: Array) -> Custom:
    return Custom((tuple(map(tuple, W.tolist())),), fixed=True)


def options(rules: Rules) -> hop.Options:
    return hop.Options(**asdict(rules))


def setting(rules: Rules, W: Array, **more: Any) -> Setting:
    """One bucket by default, because an update holds all buckets."""
    return Setting(mixing=Hop, options=options(rules), topology=topology(W), **{"buckets": 1, **more})


def storm(seed: int, **more: Any) -> dict[str, Any]:
    jitter = Jitter(kind="exponential", spread=0.9, straggler="p0000", slowdown=4.0, seed=seed)
    return {"jitter": jitter, "faults": [Delay(0.05, seed)], "fuzz": True, "network_seed": seed, **more}


# -------------------------------------------------------------------------------------------------------- values


@pytest.mark.quick_cases("plain-sgd")
@pytest.mark.each_value_once
@pytest.mark.parametrize("optimizer", [sgd, adamw])
@pytest.mark.parametrize("name", EXACT)
def test_without_backup_and_staleness_it_is_gossip_to_the_bit(name: str, optimizer: Any) -> None:
    """D-PSGD, in gossip's default order: on any directed graph, for any bucket size, with clipping and delays."""
    for n, offsets in [(1, ()), (2, (1,)), (3, (1,)), (5, (1, 2, 4))]:
        W = circulant(n, *offsets)
        for buckets in (1, 2)[n < 5 :]:
            s = setting(RULES[name], W, optimizer=optimizer, clip=1.0, buckets=buckets, steps=4, simulation=storm(n))
            gossip = Setting(topology=topology(W), optimizer=optimizer, clip=1.0, buckets=buckets, steps=4)
            problem = Problem(n, seed=n)
            assert_same_bits(train(problem, s).xs, train(problem, gossip).xs)


def logs_of(run: Trained) -> list[list[tuple[str, Any]]]:
    peers = sorted(run.simulation.traces)
    logs: list[list[tuple[str, Any]]] = []
    for peer in peers:
        log: list[tuple[str, Any]] = []
        for event in run.simulation.traces[peer].events:
            f = event.fields
            if event.kind == "take" and f["message_kind"] == UPDATE:
                log.append(("take", (peers.index(f["source"]), f["step"])))
            elif event.kind == "decision":
                log.append((f["what"], f["choice"]))
        logs.append(log)
    return logs


@pytest.mark.each_value_once
@pytest.mark.parametrize("name", RULES)
@pytest.mark.parametrize(("n", "offsets"), [(3, (1, 2)), (5, (1, 4)), (6, (1, 3, 4))])
def test_it_is_what_the_log_says(name: str, n: int, offsets: tuple[int, ...]) -> None:
    """Each step against a reference computed from the logged arrival order and decisions."""
    W, rules, problem = circulant(n, *offsets, seed=3), RULES[name], Problem(n, seed=n)
    run = train(problem, setting(rules, W, steps=12, buckets=2, simulation=storm(n)))
    assert_close(run.xs, rerun(problem.starts(), W, problem.gradient, rules, logs_of(run), lr=LR, steps=12))


def test_who_leaves_steps_out_takes_nothing_older_than_them() -> None:
    """Tokens overtake updates, and in-neighbours differ from out-neighbours."""
    W, rules, problem = circulant(5, 1), RULES["stale, skip"], Problem(5)
    for seed in range(4):
        run = train(problem, setting(rules, W, steps=25, simulation=storm(seed, faults=[Delay(0.4, seed)])))
        assert_close(run.xs, rerun(problem.starts(), W, problem.gradient, rules, logs_of(run), lr=LR, steps=25))


def test_the_storms_of_these_tests_are_such_that_rules_matter() -> None:
    """Steps are skipped, updates are missing, and stale ones are used."""
    run = train(Problem(5), setting(RULES["backup, skip"], circulant(5, 1, 4), steps=30, simulation=storm(1)))
    choices = [choice for log in logs_of(run) for choice in log]
    assert sum(value for kind, value in choices if kind == "hop-jump") > 3
    assert {value for kind, value in choices if kind == "hop-extra"} > {0, 1}


@pytest.mark.parametrize("name", RULES)
def test_a_run_is_replayed_to_the_bit_whatever_the_weather(name: str) -> None:
    W, problem = circulant(4, 1, 3), Problem(4, seed=4)
    s = setting(RULES[name], W, steps=8, optimizer=adamw, clip=2.0, simulation=storm(0))
    run = train(problem, s)
    takes = recorded_takes(event for trace in run.simulation.traces.values() for event in trace.events)
    assert_same_bits(train(problem, replace(s, simulation=storm(5, arrivals=takes))).xs, run.xs)
    live = train(problem, replace(s, simulation=storm(5))).xs
    same = all(np.array_equal(a, b) for a, b in zip(live, run.xs, strict=True))
    assert same == (name in EXACT), "other weather must change the run, or this shows nothing"


def test_a_replay_may_settle_where_the_run_did_not() -> None:
    """As one does that needs more checkpoints than the run had."""
    W, problem = circulant(4, 1, 3), Problem(4)
    for name in ("stale", "backup, skip", "stale, skip"):
        s = setting(RULES[name], W, steps=10, simulation=storm(2))
        run = train(problem, s)
        takes = recorded_takes(event for trace in run.simulation.traces.values() for event in trace.events)
        again = replace(s, simulation=storm(3, arrivals=takes), settle_each_step=True)
        assert_same_bits(train(problem, again).xs, run.xs)


@pytest.mark.parametrize("name", RULES)
def test_a_run_can_be_cut(name: str) -> None:
    W, problem = circulant(4, 1, 3), Problem(4)
    s = setting(RULES[name], W, optimizer=adamw, steps=7, simulation=storm(1))
    first = train(problem, replace(s, steps=3))
    rest = train(problem, replace(s, first=3, steps=4, resume=first.saved))
    assert len(rest.xs) == 5
    if name in EXACT:
        assert_same_bits([*first.xs[:-1], *rest.xs], train(problem, s).xs)


# -------------------------------------------------------------------------------------------------- odds and ends


@pytest.mark.parametrize("name", RULES)
def test_timing_mode_has_the_same_spans_as_numeric_mode(name: str) -> None:
    """With links that all differ, so that nothing arrives at the same moment."""

    def link(src: int, dst: int) -> tuple[float, float]:
        return 0.001 + 0.00037 * src + 0.00011 * dst, 1e4 + 531.0 * (3 * src + dst)

    s = setting(RULES[name], circulant(4, 1, 3), cluster={"link": link}, steps=4, buckets=2)
    assert spans(time_only(s, steps=4)) == spans(train(Problem(4, equal_start=True), s).simulation)


@pytest.mark.parametrize("name", RULES)
def test_one_workers_infinite_gradient_is_left_out(name: str) -> None:
    problem = Problem(5, broken={2: 1})
    assert all(np.isfinite(x).all() for x in train(problem, setting(RULES[name], circulant(5, 1, 4))).xs)


@pytest.mark.parametrize("name", RULES)
def test_parameters_that_are_not_finite_do_not_spread(name: str) -> None:
    problem = Problem(5, broken={2: 1})
    with pytest.raises((Diverged, BadMessage), match="peer 'p0001' at step 3"):
        train(problem, setting(RULES[name], circulant(5, 1, 4), refuse_nonfinite=False))


@pytest.mark.each_value_once
@pytest.mark.parametrize("name", RULES)
@pytest.mark.parametrize("crash", [Crash("p0002", step=3), Crash("p0002", at=0.05)], ids=["step", "time"])
def test_a_lost_neighbour_ends_the_run_and_is_named(name: str, crash: Crash) -> None:
    """At once rather than at a deadline, whatever the worker was waiting for."""
    s = setting(RULES[name], circulant(5, 1, 4), steps=40, simulation={"faults": [crash]})
    with pytest.raises(PeerLost, match="p0002"):
        train(Problem(5), s)


def test_an_update_of_another_model_names_the_peer_and_the_step() -> None:
    def one_of_three(tag: Tag, body: Payload) -> Payload:
        return dense(*body.tensors[:1])

    with pytest.raises(BadMessage, match="peer 'p0001' at step 0: hop-update: 1 tensors, expected 3"):
        train(
            Problem(3),
            replace(setting(Rules(), circulant(3, 1, 2), buckets=3), mixing=lied_to(Hop, "p0001", one_of_three)),
        )


def test_bytes_of_a_step() -> None:
    """A model to each out-neighbour, a token to each in-neighbour, and a goodbye to all neighbours at the end."""
    run = train(Problem(4), setting(Rules(max_gap=2, backup=1), circulant(4, 1, 3), steps=5, buckets=3))
    sent = [span.args["bytes"] for span in run.simulation.traces["p0000"].spans if span.lane == "send"]
    assert sorted(sent) == [4] * (2 * 5 + 2) + [3 * 64] * (2 * 5)


@pytest.mark.parametrize(
    ("rules", "key", "said"),
    [
        ({"backup": 1}, "backup", "without max_gap a worker could get arbitrarily far"),
        ({"skip": 2, "staleness": 1}, "skip", "cannot tell that it is behind"),
        ({"skip": 2, "max_gap": 4}, "skip", "neighbours wait for every step of a worker"),
        ({"max_gap": 0}, "max_gap", "greater than or equal to 1"),
    ],
)
def test_rules_that_do_not_go_together_are_refused(rules: dict[str, int], key: str, said: str) -> None:
    with pytest.raises(ValueError, match=said):
        hop.Options(**rules)


def test_waiting_for_nobody_is_refused() -> None:
    with pytest.raises(UserError, match=r"mixing.backup: 'p0000' would wait for none of .* has 1\), got 1"):
        train(Problem(2), setting(Rules(max_gap=3, backup=1), circulant(2, 1)))
