"""The rule that suits the optimizers to a group."""

import math
from itertools import pairwise
from typing import Any

import pytest
import torch

from shoal.mixing.deltas.group_rule import (
    MUON_DECAY_AMPLIFICATION,
    effective_members,
    follows_rule,
    inner_options,
    is_adaptive_optimizer,
    lr_factor,
    outer_momentum,
    vector_lr_factor,
)

SIZES = (3, 4, 8, 16, 32, 64)


@pytest.mark.parametrize("members", SIZES)
@pytest.mark.parametrize("period", [1, 8, 32])
def test_the_inner_rate_and_the_momentum_make_up_for_the_noise_together(members, period):
    momentum = outer_momentum(members=members, period=period, rounds=1000)
    effective = lr_factor(1, members, momentum) / (1 - momentum)
    assert effective == pytest.approx(math.sqrt(1 / 3 + 2 / 3 * members))
    assert lr_factor(1, members, momentum) < 1.03


def test_the_momentum_grows_with_the_group_and_its_period():
    by_size = [outer_momentum(members=members, period=5, rounds=1000) for members in SIZES]
    by_period = [outer_momentum(members=8, period=period, rounds=1000) for period in (5, 10, 20)]
    assert all(less < more for values in (by_size, by_period) for less, more in pairwise(values))


@pytest.mark.parametrize(("rounds", "momentum"), [(0.5, 0.0), (4, 0.5), (25, 0.8), (math.inf, 0.9)])
def test_a_run_with_few_rounds_gets_little_momentum(rounds, momentum):
    assert outer_momentum(members=64, period=32, rounds=rounds) == momentum


@pytest.mark.parametrize(("momentum", "rounds"), [(0.0, 3), (0.6, 1), (0.6, 6), (0.8, 50)])
def test_the_inner_rate_makes_up_for_momentum_that_begins_at_zero(momentum, rounds):
    velocity = distance = 0.0
    for _ in range(rounds):
        velocity = momentum * velocity + 1
        distance += 1 + momentum * velocity
    assert lr_factor(1, 4, momentum, rounds) * distance / rounds == pytest.approx(math.sqrt(3))


def test_members_with_tiny_shares_hardly_count():
    assert effective_members([4] * 8) == 8
    assert effective_members([30, 1, 1]) < 1.2


def test_the_inner_optimizer_forgets_sooner_only_under_outer_momentum():
    muon = {"betas": (0.9, 0.99), "momentum": 0.95, "eps": 1e-8}
    assert inner_options(muon, 0.0) == {"betas": (0.9, 0.99), "momentum": 0.95}
    assert inner_options(muon, 0.6) == {"betas": (0.5, 0.99), "momentum": 0.8}
    assert inner_options({"betas": (0.2, 0.99)}, 0.6) == {"betas": (0.2, 0.99)}


@pytest.mark.parametrize(("name", "kind"), [("adamw", torch.optim.AdamW), ("sgd", torch.optim.SGD)])
def test_a_job_and_a_script_with_the_same_optimizer_get_the_same_rule(name: str, kind: Any) -> None:
    for optimizer in (name, kind([torch.zeros(1, requires_grad=True)], lr=0.1)):
        assert is_adaptive_optimizer(optimizer) == (name == "adamw")
        assert follows_rule(optimizer, is_private=False) == (name == "adamw")
        assert not follows_rule(optimizer, is_private=True)


def test_a_member_keeps_one_machines_weight_decay_and_the_samples_in_its_second_moment():
    muon = {"betas": (0.65, 0.96), "momentum": 0.95, "weight_decay": 0.1, "embedding_factor": 14.0}
    muon["head_factor"] = 2.0
    momentum = outer_momentum(members=8, period=10, rounds=1e6)
    inner = inner_options(muon, momentum, parts=8)
    outer_rate = lr_factor(1, 8, momentum) / (1 - momentum)
    assert inner["weight_decay"] * outer_rate * MUON_DECAY_AMPLIFICATION == pytest.approx(0.1)
    assert inner["head_factor"] == pytest.approx(2.4)
    assert inner["embedding_factor"] * outer_rate == pytest.approx(14.0)
    assert vector_lr_factor(muon, parts=8) * outer_rate == pytest.approx(1.0)
    assert inner["betas"][1] ** 8 == pytest.approx(0.96)
    usual = inner_options(muon | {"betas": (0.9, 0.999), "embedding_factor": 1.0}, momentum, parts=8)
    assert usual["betas"][1] == 0.999
    assert usual["embedding_factor"] == 1.0
    assert inner_options(muon, 0.0) == muon


def test_only_beside_muon_does_adamw_lose_its_momentum_and_the_gain_of_its_vectors():
    adamw = {"betas": (0.9, 0.99)}
    assert inner_options(adamw | {"momentum": 0.95}, 0.7, parts=8)["betas"][0] == 0.0
    assert inner_options(adamw, 0.7, parts=8)["betas"][0] == 0.5
    assert vector_lr_factor(adamw, parts=8) == 1.0
