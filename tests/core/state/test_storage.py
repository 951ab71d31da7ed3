"""Who steps a block, and where its parameters live, are two things that it has: all else is the same."""

from __future__ import annotations

import copy

import torch
from torch import nn

from core.state.building import adamw, alone, specs_of
from shoal.core.state import Block, Team
from shoal.core.state.storage import Shards
from shoal.core.world import Owners

OWNERS = Owners(0, ("me",))


def block_of(model: nn.Module, *, lent: bool = False, away: bool = False) -> Block:
    (spec,) = specs_of(model)
    named = dict(model.named_parameters())
    params = [named[piece.name] for piece in spec.slices]
    home = Shards([p.detach() for p in params]) if away else None
    return Block(spec, OWNERS, params, None if lent else lambda flat: adamw([flat], True), home=home)


def test_a_block_without_a_stepper_can_do_what_others_can() -> None:
    model = nn.Linear(3, 2, bias=False)
    block = block_of(model, lent=True)
    before = block.x.clone()
    block.lr = 0.5
    block.close()
    block.seal(0.25)
    assert block.lr == 0.5 and block.weight() == 0.25 and block.own_gradient_finite()
    block.step()
    block.try_step()
    block.reset_optimizer()
    assert torch.equal(block.x, before)
    block.step(before + 1, scale=0.0)
    assert torch.equal(model.weight.detach().reshape(-1), before[: model.weight.numel()] + 1)
    block.mixing_state["m"] = torch.arange(block.numel, dtype=torch.float32)
    other = block_of(nn.Linear(3, 2, bias=False), lent=True)
    other.load(block.state())
    for mine, theirs in ((block.x, other.x), (block.mixing_state["m"], other.mixing_state["m"])):
        assert torch.equal(mine[:6], theirs[:6])  # what follows is padding


def test_parameters_that_live_elsewhere_train_as_a_plain_model_does() -> None:
    """To the bit, and in the memory that they had."""
    torch.manual_seed(0)
    model = nn.Linear(5, 3, bias=False)
    plain, place = copy.deepcopy(model), model.weight.data_ptr()
    block, train = block_of(model, away=True), alone(plain, adamw)
    for _ in range(4):
        x = torch.randn(7, 5)
        model(x).square().sum().backward()
        block.seal(1.0)
        block.step()
        train(lambda _, x=x: plain(x).square().sum())
        assert torch.equal(model.weight, plain.weight) and model.weight.data_ptr() == place
    with torch.no_grad():
        model.weight.zero_()
    block.fetch()
    assert not block.x.any()


def test_a_team_takes_turns_and_one_of_it_speaks() -> None:
    teams = [Team("abc", me) for me in "abc"]
    assert [team.leads for team in teams] == [True, False, False]
    assert [[part for part in range(7) if team.carries(part)] for team in teams] == [[0, 3, 6], [1, 4], [2, 5]]
    assert {team.carrier(5) for team in teams} == {"c"}
