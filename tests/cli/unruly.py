"""Models that keep state, or draw random numbers, where torch does not see it."""

from __future__ import annotations

import os
import random

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset


def rows() -> TensorDataset:
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x[:, :1].sin())


def loss(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, int]:
    x, y = batch
    return (model(x) - y).square().sum(), len(x)


class Table(nn.Module):
    """Features from a table that is neither a parameter nor a buffer, under a head that begins at zero."""

    def __init__(self, source: str) -> None:
        super().__init__()
        draw = {
            "numpy": lambda: np.random.randn(4, 64),
            "random": lambda: np.array([random.gauss() for _ in range(256)]).reshape(4, 64),
            "process": lambda: np.random.default_rng(os.getpid()).normal(size=(4, 64)),
            "machine": lambda: np.random.default_rng(int(os.environ["TABLE"])).normal(size=(4, 64)),
        }.get(source, lambda: np.random.default_rng().normal(size=(4, 64)))
        table = torch.tensor(draw(), dtype=torch.float32)
        if source == "buffer":
            self.register_buffer("table", table)
        else:
            self.table = torch.ones(4, 64) if source == "noise" else table
        self.noise = 1.0 if source == "noise" else 0.0
        self.head = nn.Linear(64, 1)
        nn.init.zeros_(self.head.weight)

    def forward(self, x: Tensor) -> Tensor:
        noise = torch.tensor(np.random.default_rng().normal(size=64), dtype=torch.float32)
        return self.head((x @ self.table).tanh() + self.noise * noise)


class Block(nn.Module):
    def __init__(self, habit: str, width: int, seed: int) -> None:
        super().__init__()
        self.map = nn.Linear(width, width)
        if habit == "spectral":
            nn.utils.parametrizations.spectral_norm(self.map)
        self.norm = nn.BatchNorm1d(32_768 // width) if habit == "batch norm" else nn.Identity()
        self.habit = habit
        self.generator = np.random.default_rng(seed)
        self.calls = 0

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        y = self.norm(x)
        if self.habit == "masks":
            y = y * torch.tensor(self.generator.random(y.shape[-1]) < 0.5)
        elif self.habit == "rare":
            y = y * (random.random() > 1e-6)
        elif self.habit == "warm-up":
            y = y * (self.calls / 100)
        elif self.habit == "dropout":
            y = nn.functional.dropout(y, 0.5)
        return x + self.map(y).tanh()


class Tower(nn.Module):
    """Its activations take far more memory than its weights."""

    def __init__(self, habit: str, width: int = 16) -> None:
        super().__init__()
        self.stem = nn.Linear(4, width)
        self.blocks = nn.Sequential(*(Block(habit, width, seed) for seed in range(12)))
        self.head = nn.Linear(width, 1)
        self.positions = 32_768 // width

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.blocks(self.stem(x)[:, None].repeat(1, self.positions, 1)).mean(1))
