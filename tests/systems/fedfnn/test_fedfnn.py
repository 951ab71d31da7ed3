"""FedFNN's predictor on members whose updates are known, its guard, and its rounds against FedAvg's."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from mixing.harness import Array, Problem, Setting, number, train
from mixing.test_federated import PERIOD, PROBLEM, SAMPLES, STEPS, close, reference, sampled
from shoal.errors import UserError
from shoal.mixing import Context
from shoal.systems.fedfnn.fedfnn import FedFNN, Options, Predictor
from shoal.systems.fedfnn.user_embeddings import EmbeddingPredictor

pytestmark = pytest.mark.system

SIZE = 4000


def observed(update: Callable[[int, Tensor], Tensor]) -> tuple[Predictor, Tensor]:
    """After members 0 to 3 have taken part once, and then 0 and 1 twice."""
    predictor, model = Predictor(0.9, torch.Generator().manual_seed(0)), torch.zeros(SIZE)
    for present in ((0, 1, 2, 3), (0, 1), (0, 1)):
        updates = {f"p{i}": update(i, model) for i in present}
        predictor.observe(updates, dict.fromkeys(updates, 1.0), model)
        model = model + sum(updates.values()) / len(updates)
    return predictor, model


def member(context: Context) -> FedFNN:
    return FedFNN(replace(context, samples=SAMPLES[number(context.world.me)]))


def setting(steps: int = STEPS, **options: Any) -> Setting:
    return Setting(mixing=member, options=Options(period=PERIOD, **options), topology=None, steps=steps, buckets=1)


@pytest.mark.quick
def test_linear_members_are_predicted_exactly() -> None:
    optima = torch.randn(4, SIZE, generator=torch.Generator().manual_seed(1))
    predictor, model = observed(lambda i, model: 0.3 * (optima[i] - model))
    assert predictor.trusted and predictor.error < 1e-6
    found = predictor.predict("p3", model, 0.3 * (optima[:2].mean(0) - model))
    exact = 0.3 * (optima[3] - model)
    torch.testing.assert_close(found, exact * min(1.0, float(0.3 * optima[3].norm() / exact.norm())), atol=1e-4, rtol=0)


def test_the_guard_rejects_updates_that_only_the_mean_predicts() -> None:
    generator, common = torch.Generator().manual_seed(2), dict[float, Tensor]()

    def update(i: int, model: Tensor) -> Tensor:
        signal = common.setdefault(float(model[0]), torch.randn(SIZE, generator=generator))
        return signal + torch.randn(SIZE, generator=generator)

    predictor, _ = observed(update)
    assert not predictor.trusted and 1 <= predictor.error < 10


def test_with_all_members_or_without_trust_it_is_fedavg() -> None:
    close(train(PROBLEM, setting()), reference())
    close(train(PROBLEM, setting(clients=2, max_error=1e-9)), reference(clients=2))


class Stationary(Problem):
    def terms(self, t: int, i: int) -> tuple[Array, Array]:
        return np.ones(14), super().terms(0, i)[1]


def test_with_predictions_two_members_reach_the_optimum_of_all() -> None:
    problem, rounds = Stationary(4, equal_start=True, ripple=0.0), 20
    assert {i for round_ in range(rounds) for i in sampled(round_, 2)} == {0, 1, 2, 3}
    optimum = np.average([problem.terms(0, i)[1] for i in range(4)], axis=0, weights=SAMPLES)
    predicted, plain = (train(problem, setting(rounds * PERIOD, clients=2, max_error=e)).xs[-1] for e in (0.9, 1e-30))
    assert abs(predicted - optimum).max() < 0.02 and abs(plain - optimum).max() > 0.1


def after_two_rounds(change: Callable[[Tensor], Tensor]) -> tuple[Tensor, Tensor]:
    """The true and the applied updates of 1,000 users in a second round. Each round has two members with 100 each."""
    embeddings = torch.randn(1000, 4, generator=torch.Generator().manual_seed(0))
    true = change(embeddings)
    predictor = EmbeddingPredictor(0.9, torch.Generator().manual_seed(0))
    member_of = torch.arange(1000)[:, None] // 100
    first = predictor.update(embeddings, [true * (member_of == k) for k in (2, 3)])
    assert torch.equal(first, true * (member_of // 2 == 1))  # it has not been tested yet
    applied = predictor.update(embeddings, [true * (member_of == k) for k in (0, 1)])
    assert torch.equal(applied[:200], true[:200])
    return true, applied


def test_absent_users_get_the_update_that_their_embedding_predicts() -> None:
    true, applied = after_two_rounds(lambda embeddings: 0.01 - 0.05 * embeddings.flip(1))
    assert (applied - true).square().sum() < 0.01 * true.square().sum()


def test_predictions_move_a_user_who_stays_absent_by_only_a_few_updates() -> None:
    embeddings = torch.randn(300, 4, generator=torch.Generator().manual_seed(0))
    true = 0.05 * embeddings
    present = torch.arange(300)[:, None] < 200
    predictor = EmbeddingPredictor(0.9, torch.Generator().manual_seed(0))
    moved = sum(predictor.update(embeddings, [true * present]) for _ in range(10))
    assert predictor.trusted
    assert 2 < moved[200:].norm() / true[200:].norm() < 4


def test_absent_users_stay_if_their_updates_cannot_be_predicted() -> None:
    _, applied = after_two_rounds(lambda x: torch.randn(x.shape, generator=torch.Generator().manual_seed(1)))
    assert not applied[200:].any()


class OwnRows(Stationary):
    """Member i has a gradient only for row i of the 3 × 2 parameter ``a``."""

    def terms(self, t: int, i: int) -> tuple[Array, Array]:
        h, c = super().terms(t, i)
        h[:6] = np.arange(6) // 2 == i
        return h, c


def test_a_user_s_row_is_not_diluted_by_other_members() -> None:
    problem = OwnRows(3, equal_start=True, ripple=0.0)
    start = problem.start(0)
    plain, users = (train(problem, setting(PERIOD, **more)).xs[-1][0] - start for more in ({}, {"users": "a"}))
    shares = np.repeat(SAMPLES[:3], 2) / sum(SAMPLES[:3])
    np.testing.assert_allclose(users, np.concatenate([plain[:6] / shares, plain[6:]]), rtol=0, atol=1e-12)


def test_users_must_name_a_matrix() -> None:
    with pytest.raises(UserError, match=r"mixing\.users.*no trained matrix"):
        train(PROBLEM, setting(users="b"))
