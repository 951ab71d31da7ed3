"""A friend joins a plain loop only if dividing a batch leaves its gradient as it is."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Dataset

import shoal
from api.sharing_groups import assert_equal
from api.sharing_replay import Replay, replay
from shoal.errors import UserError

pytestmark = pytest.mark.system

__all__ = ["replay"]

type Loss = Callable[[Network, Tensor], Tensor]


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(32, 32)
        self.attention = nn.MultiheadAttention(8, 2, dropout=0.3, batch_first=True)
        self.offset = nn.Parameter(torch.zeros(()))

    def errors(self, inputs: Tensor, between: Callable[[Tensor], Tensor] = torch.tanh) -> Tensor:
        """That of each row."""
        return (between(self.first(inputs)) - 1).square().mean(1)

    def attended(self, hidden: Tensor) -> Tensor:
        tokens = hidden.view(-1, 4, 8)
        return self.attention(tokens, tokens, tokens, need_weights=False)[0].flatten(1)


class Augmented(Dataset):
    def __len__(self) -> int:
        return 64

    def __getitem__(self, row: int) -> Tensor:
        return torch.linspace(0, row, 32).sin() + 0.3 * torch.tensor(np.random.randn(32), dtype=torch.float32)


def dropped(hidden: Tensor) -> Tensor:
    return functional.dropout(hidden, 0.5)


def with_numpy_noise(hidden: Tensor) -> Tensor:
    return hidden + 0.3 * torch.tensor(np.random.randn(*hidden.shape), dtype=torch.float32)


def in_bfloat16(model: Network, inputs: Tensor) -> Tensor:
    with torch.autocast("cpu", torch.bfloat16):
        return model.errors(inputs, model.attended).mean()


def diffusion(model: Network, inputs: Tensor) -> Tensor:
    noise = torch.randn_like(inputs)
    level = torch.randint(1, 10, (len(inputs), 1)) / 10
    return (model.first(inputs.lerp(noise, level)) - noise).square().mean(1)


def contrastive(model: Network, inputs: Tensor) -> Tensor:
    return functional.cross_entropy(model.first(inputs) @ inputs.T, torch.arange(len(inputs)))


def normalised(hidden: Tensor) -> Tensor:
    return functional.batch_norm(hidden, None, None, training=True).relu()


MEANS: dict[str, Loss] = {
    "dropout": lambda model, inputs: model.errors(inputs, dropped).mean(),
    "attention": lambda model, inputs: model.errors(inputs, model.attended).mean(),
    "checkpointing": lambda model, inputs: checkpoint(model.errors, inputs, dropped, use_reentrant=False).mean(),
    "bfloat16": in_bfloat16,
    "diffusion": lambda model, inputs: diffusion(model, inputs).mean(),
    "numpy": lambda model, inputs: model.errors(inputs, with_numpy_noise).mean(),
    "masked": lambda model, inputs: model.first(inputs)[inputs > 0.5].square().mean(),
    "penalty": lambda model, inputs: model.errors(inputs).mean() + model.first.weight.square().sum(),
}
CHANGED: dict[str, Loss] = {
    "sum": lambda model, inputs: model.errors(inputs).sum(),
    "small sum": lambda model, inputs: model.errors(inputs).mean() + model.offset * len(inputs) / 12_800,
    "constant divisor": lambda model, inputs: model.errors(inputs, dropped).sum() / 16,
    "diffusion": lambda model, inputs: diffusion(model, inputs).sum(),
    "numpy": lambda model, inputs: model.errors(inputs, with_numpy_noise).sum(),
    "bfloat16": lambda model, inputs: in_bfloat16(model, inputs) * len(inputs),
    "negatives": contrastive,
    "batch normalisation": lambda model, inputs: model.errors(inputs, normalised).mean(),
}


def trained(loss: Loss, *, is_shared: bool = True, scale: float | None = None) -> dict[str, Tensor]:
    model = Network()
    np.random.seed(0)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    scaler = torch.amp.GradScaler("cpu", scale or 1.0, enabled=scale is not None)
    loader = DataLoader(Augmented(), batch_size=16, shuffle=True)
    for inputs in shoal.share(model, optimizer, loader, epochs=1) if is_shared else loader:
        optimizer.zero_grad()
        scaler.scale(loss(model, inputs)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        scaler.step(optimizer)
        scaler.update()
    return model.state_dict()


@pytest.fixture(autouse=True)
def invited_friend(replay: Replay, monkeypatch: pytest.MonkeyPatch) -> None:
    replay.invites = True
    monkeypatch.setattr("gc.get_objects", list)  # a search for copies of the model takes longer than these tests


@pytest.mark.parametrize("name", MEANS)
def test_a_friend_joins_for_a_mean_over_independent_rows(replay: Replay, name: str) -> None:
    replay.joins_at = 2
    host = trained(MEANS[name])
    assert_equal(trained(MEANS[name]), host)


@pytest.mark.parametrize("name", CHANGED)
def test_a_friend_is_refused_before_it_joins_if_dividing_changes_the_gradient(replay: Replay, name: str) -> None:
    assert_equal(trained(CHANGED[name]), trained(CHANGED[name], is_shared=False))
    with pytest.raises(UserError, match="cannot join, since dividing a batch changes the gradient"):
        trained(CHANGED[name])
    assert not replay.reports


def test_gradients_are_compared_once_a_loss_scaler_has_found_its_scale(replay: Replay) -> None:
    def steep(model: Network, inputs: Tensor) -> Tensor:
        return 1e4 * model.errors(inputs).sum()

    trained(steep)
    with pytest.raises(UserError, match="dividing a batch changes"):
        trained(steep, scale=2.0**115)
    with pytest.raises(UserError, match="were not finite"):
        trained(lambda model, inputs: torch.nan * steep(model, inputs), scale=1.0)


def test_a_friend_that_has_only_looked_at_a_batch_has_its_random_numbers_back(replay: Replay) -> None:
    def shared() -> object:
        model = Network()
        return shoal.share(model, torch.optim.SGD(model.parameters()), DataLoader(Augmented(), 16), epochs=1)

    next(iter(shared()))
    next(iter(shared()))
    assert len(torch.rand(4).unique()) == 4
