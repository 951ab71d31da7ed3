"""Small models of every kind that a capture meets, with a loss and a batch for each."""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from shoal.models import losses
from shoal.models.gpt import GPT

Made = tuple[nn.Module, Callable[..., tuple[Tensor, Tensor]], Callable[[int], tuple[Tensor, ...]]]


class Residual(nn.Module):
    """A convolutional network with skips, batch norm and ReLU in place."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Conv2d(1, 4, 3, padding=1)
        self.blocks = nn.Sequential(*(_Block() for _ in range(3)))
        self.head = nn.Linear(4, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.blocks(self.stem(x)).mean((2, 3)))


class _Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.conv = nn.Conv2d(4, 4, 3, padding=1)
        self.norm = nn.BatchNorm2d(4)
        self.relu = nn.ReLU(inplace=True)

    def forward(self, x: Tensor) -> Tensor:
        return self.relu(self.norm(self.conv(x)) + x)


class Odd(nn.Module):
    """A parameter used twice, list-valued operators, a region without gradients, a mask built in place, and a frozen
    first layer."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen = nn.Linear(6, 6)
        self.twice = nn.Parameter(torch.randn(6, 6))
        self.a = nn.Linear(3, 5)
        self.b = nn.Linear(3, 5)
        self.out = nn.Linear(5, 2)
        self.frozen.requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            scale = x.abs().mean(1, keepdim=True) + 1
        mask = torch.ones(6, dtype=x.dtype)
        mask[2:4] = 0.5
        y = self.frozen(x) * mask @ self.twice
        left, right = (torch.tanh(y) @ self.twice / scale).chunk(2, dim=1)
        return self.out(torch.relu(self.a(left) - self.b(right)))


def mlp() -> Made:
    model = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2))
    return model, losses.regression, lambda n: (torch.randn(n, 6), torch.randn(n, 2))


def odd() -> Made:
    return Odd(), losses.regression, lambda n: (torch.randn(n, 6), torch.randn(n, 2))


def residual() -> Made:
    return Residual(), losses.classification, lambda n: (torch.randn(n, 1, 6, 6), torch.randint(0, 3, (n,)))


def gpt(dropout: float = 0.0, layers: int = 2) -> Made:
    def batch(n: int) -> tuple[Tensor, Tensor]:
        targets = torch.randint(0, 30, (n, 6))
        targets[0, :2] = losses.IGNORE
        return torch.randint(0, 30, (n, 6)), targets

    return GPT(vocab=30, sequence=6, layers=layers, width=8, heads=2, dropout=dropout), losses.next_token, batch


MODELS: dict[str, Callable[[], Made]] = {"mlp": mlp, "odd": odd, "residual": residual, "gpt": gpt}


def branching(x: Tensor) -> Tensor:
    if x.sum() > 0:
        return F.relu(x)
    return x


class Branching(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(6, 2)

    def forward(self, x: Tensor) -> Tensor:
        return self.linear(branching(x))


class Looping(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(6, 2)

    def forward(self, x: Tensor) -> Tensor:
        return torch.stack([self.linear(row) for row in x])
