"""Models that do what only eager PyTorch does, and their data."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

WIDTH = 8


class Reversed(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.view_as(x)

    @staticmethod
    def backward(ctx, gradient):
        return -0.5 * gradient


class Layer(nn.Module):
    def __init__(self, quirk: str) -> None:
        super().__init__()
        self.quirk = quirk
        self.calls = 0
        self.linear = nn.Linear(WIDTH, WIDTH)
        if quirk == "weight norm":
            nn.utils.parametrizations.weight_norm(self.linear)
        if "buffer" in quirk:
            self.register_buffer("level", torch.zeros(WIDTH))
        self.norm = nn.BatchNorm1d(WIDTH) if quirk == "batch norm" else nn.Identity()

    def forward(self, x: Tensor, context: Tensor | None = None) -> Tensor:
        y = self.norm(self.linear(x))
        match self.quirk:
            case "own backward":
                y = Reversed.apply(y)
            case "hook" if y.requires_grad:
                y.register_hook(lambda gradient: gradient.relu())
            case "assigned buffer" if self.training:
                self.level = 0.9 * self.level + y.detach().mean(0)
                y = y - self.level
            case "counter" if self.training:
                self.calls += 1
                y = y * (1 + 0.1 * self.calls)
            case "training branch" if self.training:
                y = y + 1
            case "branch on values" if y.sum() > 0:
                y = 2 * y
            case "inner checkpoint":
                y = checkpoint(self.linear, y, use_reentrant=False)
        return torch.tanh(y if context is None else y + context)


class Stack(nn.Module):
    """Four layers between an input map and a head. A `quirk` is either the layers', or how they are connected."""

    def __init__(self, quirk: str) -> None:
        super().__init__()
        self.quirk = quirk
        self.enter = nn.Linear(WIDTH, WIDTH)
        self.layers = nn.ModuleList(Layer(quirk) for _ in range(4))
        self.head = nn.Linear(WIDTH, 3)
        self.scale = nn.Parameter(torch.ones(WIDTH)) if quirk == "shared scale" else None

    def forward(self, x: Tensor) -> Tensor:
        first = x = self.enter(x) if self.scale is None else self.enter(x) * self.scale
        for layer in self.layers:
            match self.quirk:
                case "outer residual":
                    x = x + layer(x)
                case "second activation":
                    x = layer(x, context=first)
                case "layer drop" if self.training and torch.rand(()) < 0.3:
                    continue
                case _:
                    x = layer(x)
        if "long skip" in self.quirk:
            x = x + (Reversed.apply(first) if "own backward" in self.quirk else first)
        return self.head(x if self.scale is None else x * self.scale)


def vectors() -> torch.utils.data.Dataset:
    values = torch.randn(60, WIDTH, generator=torch.Generator().manual_seed(3))
    return torch.utils.data.TensorDataset(values, values[:, :3].argmax(1))


def sentences() -> list[Tensor]:
    generator = torch.Generator().manual_seed(4)
    return [torch.randint(32, (5 + n % 11,), generator=generator) for n in range(60)]


def padded(samples: list[Tensor]) -> tuple[Tensor, Tensor]:
    """To the longest of the batch."""
    ids = nn.utils.rnn.pad_sequence(samples, batch_first=True, padding_value=-100)
    return ids[:, :-1].clamp(min=0), ids[:, 1:]
