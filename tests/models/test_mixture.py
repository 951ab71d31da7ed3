"""Mixture-of-experts layers: routing and the weighted sum."""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor, nn

from shoal.models.mixture import Chosen, Mixture, best
from shoal.models.mixture_gpt import MixtureGPT
from soak import some

GRIDS = [(5,), (4, 4), (2, 3, 4), (3, 1, 5), (2, 2, 2, 2)]


def sums(marks: list[Tensor]) -> Tensor:
    """The score of every expert [N, experts], one by one."""
    total = marks[0]
    for mark in marks[1:]:
        total = (total[:, :, None] + mark[:, None, :]).flatten(1)
    return total


@pytest.mark.parametrize(("grid", "seed"), some([(grid, seed) for grid in GRIDS for seed in range(40)], 20))
def test_the_search_finds_the_best_of_all(grid: tuple[int, ...], seed: int) -> None:
    """Of those that are alive, with a beam as wide as the grid; of all, with one of k."""
    rng = torch.Generator().manual_seed(seed)
    marks = [torch.randn(7, size, generator=rng) for size in grid]
    every, k = math.prod(grid), 3
    alive = torch.rand(every, generator=rng) < 0.6
    scores = sums(marks).masked_fill(~alive, -math.inf)
    expected, experts = scores.topk(k)
    found = best(marks, k, beam=every, alive=alive)
    torch.testing.assert_close(found.scores, expected)
    assert torch.equal(found.experts, experts.masked_fill(expected == -math.inf, -1))
    assert torch.equal(best(marks, k, beam=k).experts, sums(marks).topk(k).indices)


def layer(chosen: int = 3) -> Mixture:
    torch.manual_seed(0)
    return Mixture(6, lambda: nn.Linear(6, 6), grid=(3, 4), chosen=chosen).double()


def test_a_layer_is_the_weighted_sum_of_its_experts() -> None:
    mixture = layer()
    h = torch.randn(2, 5, 6, dtype=torch.float64)
    chosen = mixture.choose(h.reshape(-1, 6))
    for token, (experts, scores) in enumerate(zip(*chosen, strict=True)):
        one = h.reshape(-1, 6)[token]
        expected = sum(w * mixture.experts[e](one) for w, e in zip(scores.softmax(0), experts.tolist(), strict=True))
        torch.testing.assert_close(mixture(h).reshape(-1, 6)[token], expected)


@pytest.mark.parametrize("seed", range(5))
def test_weights_are_shared_by_those_who_answer(seed: int) -> None:
    """They sum to 1 over the experts that answer; without any, nothing is added and gradients stay finite."""
    mixture, rng = layer(), torch.Generator().manual_seed(seed)
    h = torch.randn(20, 6, generator=rng, dtype=torch.float64)
    experts, scores = mixture.choose(h)
    chosen = Chosen(experts, scores.detach().requires_grad_())
    answering = {e for e in range(12) if torch.rand((), generator=rng) < 0.4}
    ones = {e: torch.ones(len(t), 6) for e, (t, _) in mixture.share_out(chosen).items() if e in answering}
    mixed = mixture.mix(chosen, ones, like=h)
    heard = torch.tensor([bool(answering & set(row)) for row in experts.tolist()])
    torch.testing.assert_close(mixed, heard[:, None].expand(-1, 6).double())
    mixed.square().sum().backward()
    assert chosen.scores.grad is not None and chosen.scores.grad.isfinite().all()


def test_nobody_is_chosen_who_is_not_there() -> None:
    mixture = layer()
    alive = torch.zeros(12, dtype=torch.bool)
    alive[[2, 7]] = True
    chosen = mixture.choose(torch.randn(30, 6, dtype=torch.float64), alive)
    assert {tuple(sorted(row)) for row in chosen.experts.tolist()} == {(-1, 2, 7)}


def test_too_many_are_wanted() -> None:
    with pytest.raises(ValueError, match="13 of the experts on a grid of 3x4"):
        layer(13)


def test_a_gpt_looks_at_no_later_token() -> None:
    torch.manual_seed(0)
    model = MixtureGPT(layers=2, width=16, heads=2, grid=(2, 3), hidden=8).eval()
    ids = torch.randint(256, (2, 12))
    other = ids.clone()
    other[:, 7:] = 0
    torch.testing.assert_close(model(ids)[:, :7], model(other)[:, :7])
    assert model.get_parameter("blocks.0.feed.experts.5.up.weight").shape == (8, 16)
