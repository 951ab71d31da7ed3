"""A small GAN, and its target distribution: eight Gaussian modes on a circle."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from shoal.data import Corpus

PLACES, SPREAD, NOISE = 8, 0.05, 4


class Gan(nn.Module):
    """`shoal.models.games:adversarial` calls its two players."""

    def __init__(self, width: int = 64) -> None:
        super().__init__()
        self.generator = layers(NOISE, width, 2)
        self.critic = layers(2, width, 1)

    def forward(self, noise: Tensor) -> Tensor:
        return self.generator(noise)


def layers(inputs: int, width: int, outputs: int) -> nn.Sequential:
    return nn.Sequential(
        nn.Linear(inputs, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, outputs)
    )


def places() -> Tensor:
    """[8, 2], on the unit circle."""
    angles = torch.arange(PLACES) * (2 * math.pi / PLACES)
    return torch.stack([angles.cos(), angles.sin()], 1)


class Points:
    """Sample k is a point near one mode, and noise for the generator; both depend only on k."""

    def __init__(self, count: int, seed: int) -> None:
        draw = torch.Generator().manual_seed(seed)
        at = torch.randint(PLACES, (count,), generator=draw)
        self.real = places()[at] + SPREAD * torch.randn(count, 2, generator=draw)
        self.noise = torch.randn(count, NOISE, generator=draw)

    def __len__(self) -> int:
        return len(self.real)

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, Tensor]:
        return self.real[list(samples)], self.noise[list(samples)]


class Circle(Corpus):
    def __init__(self, count: int = 65536) -> None:
        self.train, self.held_out, self.tokens_per_sample, self.vocab = Points(count, 1), Points(512, 2), 1, None

    def digest(self) -> str:
        return f"circle {len(self.train)}"
