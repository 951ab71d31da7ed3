"""Models, losses and data that people bring."""

from __future__ import annotations

import threading
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset


def points() -> TensorDataset:
    x = torch.linspace(-1, 1, 64).unsqueeze(1)
    return TensorDataset(x, x.square())


def loss(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, int]:
    x, y = batch
    return (model(x) - y).square().sum(), y.numel()


def mean(model: nn.Module, batch: tuple[Tensor, ...]) -> Any:
    return loss(model, batch)[0] / 2


def detached(model: nn.Module, batch: tuple[Tensor, ...]) -> Any:
    return loss(model, batch)[0].detach(), 2


def nothing(model: nn.Module, batch: tuple[Tensor, ...]) -> Any:
    loss(model, batch)


def each(model: nn.Module, batch: tuple[Tensor, ...]) -> Any:
    return (model(batch[0]) - batch[1]).square(), 2


def net() -> nn.Sequential:
    return nn.Sequential(nn.Linear(1, 4), nn.Tanh(), nn.Linear(4, 1))


def weight_normed() -> nn.Module:
    model = net()
    nn.utils.weight_norm(model[0])
    return model


def compiled() -> nn.Module:
    model = net()
    model[0] = torch.compile(model[0], backend="eager")
    return model


class Holding(nn.Module):
    """Holds what has no copy, and counts its calls."""

    def __init__(self) -> None:
        super().__init__()
        self.net = net()
        self.lock = threading.Lock()
        self.lines = (n for n in range(9))
        self.calls = 0
        self.seen = list[int]()

    def forward(self, x: Tensor) -> Tensor:
        with self.lock:
            self.calls += 1
            self.seen.append(len(x))
            return self.net(x)


class Turning(nn.Module):
    """A frozen complex weight, and a complex buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.net = net()
        self.turn = nn.Parameter(torch.tensor([0.6 + 0.8j]), requires_grad=False)
        self.register_buffer("phase", torch.tensor([1.0 - 2.0j]))

    def forward(self, x: Tensor) -> Tensor:
        return self.net(x) * self.turn.abs()


class Thawing(nn.Module):
    """Trains its first layer after some calls, which is frozen before: from the beginning, or by its forward."""

    def __init__(self, frozen: bool = True, calls: int = 4) -> None:
        super().__init__()
        self.net = net()
        self.left = calls
        self.net[0].requires_grad_(not frozen)

    def forward(self, x: Tensor) -> Tensor:
        self.left -= self.training
        self.net[0].requires_grad_(self.left < 0)
        return self.net(x)


def failing(width: int = 3) -> nn.Module:
    sizes = {"wide": width}
    return nn.Linear(sizes["deep"], 1)
