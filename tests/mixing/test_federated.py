"""FedAvg, FedProx, FedAdam, secure aggregation and differential privacy against their rules on plain arrays."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from pydantic import ValidationError

from mixing.harness import Array, D, Problem, Setting, Trained, lied_to, number, train
from shoal.core.world import Payload, Tag
from shoal.errors import UserError
from shoal.mixing import Context, federated
from shoal.mixing.federated import Federated, Options
from shoal.worlds.seeds import generator

pytestmark = pytest.mark.system

N, PERIOD, STEPS, LR = 4, 3, 9, 0.1
SAMPLES = (5, 1, 20, 8)
PROBLEM = Problem(N, equal_start=True)
B = slice(6, 10)
"""The elements of the parameter ``b``."""


def member(context: Context, steps: int | None = None) -> Federated:
    return Federated(replace(context, samples=SAMPLES[number(context.world.me)], steps=steps))


def trained(more: dict[str, Any] | None = None, **options: Any) -> Trained:
    chosen = Options.model_validate({"period": PERIOD, **options})
    return train(
        PROBLEM, Setting(**{"mixing": member, "options": chosen, "topology": None, "steps": STEPS, **(more or {})})
    )


def sampled(round_: int, count: int) -> list[int]:
    return sorted(torch.randperm(N, generator=generator(0, "clients", round_))[:count].tolist())


def reference(
    *,
    clients: int = N,
    mu: float = 0.0,
    server_lr: float = 1.0,
    adam: bool = False,
    personal: slice = slice(0),
    weights: Sequence[float] = SAMPLES,
    release: Callable[[int, Array], Array] = lambda i, update: update,
    broadcast: Callable[[Array], Array] = lambda mean: mean,
    ends: Sequence[int] = (3, 6, 9),
) -> list[Array]:
    """Every member's parameters after each step."""
    xs, theta, m, v = PROBLEM.starts(), PROBLEM.start(0), np.zeros(D), np.full(D, 1e-6)
    shared, history = np.ones(D), [PROBLEM.starts()]
    shared[personal] = 0
    for t in range(ends[-1]):
        chosen = sampled(t // PERIOD, clients)
        for i in chosen:
            xs[i] -= LR * (PROBLEM.gradient(t, i, xs[i]) + mu * shared * (xs[i] - theta))
        if t + 1 in ends:
            updates = [release(i, shared * (xs[i] - theta)) for i in chosen]
            delta = broadcast(np.average(updates, axis=0, weights=[weights[i] for i in chosen]))
            m, v = 0.9 * m + 0.1 * delta, 0.99 * v + 0.01 * delta**2
            theta = theta + server_lr * (m / (np.sqrt(v) + 1e-3) if adam else delta)
            xs = np.where(shared, theta, xs)
        history.append(xs.copy())
    return history


def close(found: Trained, expected: list[Array], tolerance: float = 1e-12) -> None:
    np.testing.assert_allclose(np.stack(found.xs), np.stack(expected), rtol=0, atol=tolerance)


@pytest.mark.quick_cases("3-options0-rule0")
@pytest.mark.each_value_once
@pytest.mark.parametrize(
    ("options", "rule"),
    [
        ({}, {}),
        ({"clients": 2}, {"clients": 2}),
        ({"proximal": 0.7}, {"mu": 0.7}),
        ({"server_lr": 0.5}, {"server_lr": 0.5}),
        ({"server": "adam", "server_lr": 0.05, "clients": 3}, {"adam": True, "server_lr": 0.05, "clients": 3}),
        ({"personal": ["b"], "proximal": 0.7}, {"personal": B, "mu": 0.7}),
    ],
)
@pytest.mark.parametrize("buckets", [3, 1])
def test_the_update_rule(options: dict[str, Any], rule: dict[str, Any], buckets: int) -> None:
    close(trained({"buckets": buckets, "weights": [0.5, 1, 2, 1]}, **options), reference(**rule))


def test_the_last_step_ends_a_round() -> None:
    close(trained({"mixing": lambda context: member(context, 7), "steps": 7}), reference(ends=(3, 6, 7)))


def test_codecs_get_error_feedback_in_both_directions() -> None:
    residuals = np.zeros((N + 1, D))

    def larger_half(i: int, vector: Array) -> Array:
        wanted = vector + residuals[i]
        sent = np.where(abs(wanted) >= np.sort(abs(wanted))[D // 2], wanted, 0.0)
        residuals[i] = wanted - sent
        return sent

    expected = reference(clients=3, release=larger_half, broadcast=lambda mean: larger_half(N, mean))
    close(trained(clients=3, codec="top-k/0.5", broadcast_codec="top-k/0.5"), expected)


def test_a_run_resumes_within_a_round() -> None:
    options = {"clients": 3, "server": "adam", "codec": "int8", "broadcast_codec": "int8", "personal": ["b"]}
    first = trained({"steps": 5}, **options)
    resumed = trained({"first": 5, "steps": 4, "resume": first.saved}, **options)
    assert np.array_equal(resumed.xs[-1], trained(**options).xs[-1])


def test_a_secure_round_gives_the_plain_result_also_if_the_aggregator_is_not_sampled() -> None:
    assert any(0 not in sampled(round_, 2) for round_ in range(3))
    close(trained(secure=True, clients=2), reference(clients=2), 1e-7)


def test_a_secure_round_does_not_clamp_large_updates() -> None:
    close(trained(secure=True, secure_bound=1e-4), reference(), 1e-7)


def test_a_member_that_drops_out_of_a_secure_round_is_left_out_of_the_mean() -> None:
    def spoil(tag: Tag, body: Payload) -> Payload:
        return Payload((), 0) if tag.part[-1:] == ("vector",) else body

    found = trained({"mixing": lied_to(member, "p0002", spoil)}, secure=True)
    close(found, reference(weights=(5, 1, 0, 8)), 1e-7)


@pytest.mark.parametrize("secure", [False, True])
def test_a_round_with_too_few_members_sends_no_update(secure: bool) -> None:
    sent: list[Tag] = []
    watched = lied_to(member, "p0001", lambda tag, body: sent.append(tag) or body)
    found = trained({"mixing": watched}, secure=secure, min_clients=N + 1)
    assert np.array_equal(found.xs[-1], found.xs[0])
    assert {tag.part[1] for tag in sent} == ({"bound", "offer"} if secure else {"offer"})


@pytest.mark.parametrize(("options", "deviation"), [({}, 0.1), ({"secure": True, "min_clients": 4}, 0.05)])
def test_whole_updates_are_clipped_noised_and_weighted_equally(
    monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], deviation: float
) -> None:
    monkeypatch.setattr(federated, "gaussian", lambda numel, size: torch.full((numel,), size, dtype=torch.float64))

    def release(i: int, update: Array) -> Array:
        assert np.linalg.norm(update) > 0.2
        return update * 0.2 / np.linalg.norm(update) + deviation

    found = trained(privacy={"clip": 0.2, "noise": 0.5, "epsilon": 1e3}, **options)
    close(found, reference(weights=[1] * N, release=release), 1e-8)


def test_noise_does_not_follow_from_the_seed() -> None:
    first, second = (trained(privacy={"clip": 1, "noise": 1, "epsilon": 1e3}).xs[-1] for _ in range(2))
    assert not np.isclose(first, second).any() and (first == first[0]).all()


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"secure": True, "codec": "int8"}, "masked update looks random"),
        ({"secure": True, "clients": 1}, "every round would be skipped"),
        ({"secure": True, "min_clients": 1}, "the sum of one update"),
        ({"privacy": {"clip": 1, "noise": 0, "epsilon": 1}}, "greater than 0"),
    ],
)
def test_options_that_defeat_privacy_are_refused(options: dict[str, Any], why: str) -> None:
    with pytest.raises(ValidationError, match=why):
        Options.model_validate(options)


@pytest.mark.parametrize(("pattern", "why"), [("head.*", "matches no trained parameter"), ("*", "left to share")])
def test_wrong_personal_patterns_are_refused(pattern: str, why: str) -> None:
    with pytest.raises(UserError, match=why):
        trained(personal=[pattern])


def test_a_local_step_takes_one_computation_for_all_norms_and_one_for_all_updates() -> None:
    result = trained({"clip": 0.7, "buckets": 3})
    names = [span.name for span in result.simulation.traces["p0000"].spans]
    assert names.count("norm") == names.count("update") == STEPS
