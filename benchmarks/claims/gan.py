"""A GAN for Fashion-MNIST at 7 × 7 pixels."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from workloads import Table, Tables, fashion

from shoal.models.games import adversarial

NOISE = 16
PIXELS = 49
WIDTH = 128


class Gan(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.generator = nn.Sequential(nn.Linear(NOISE, WIDTH), nn.ReLU(), nn.Linear(WIDTH, PIXELS), nn.Tanh())
        self.critic = nn.Sequential(nn.Linear(PIXELS, WIDTH), nn.LeakyReLU(0.2), nn.Linear(WIDTH, 1))

    def forward(self, noise: Tensor) -> Tensor:
        return self.generator(noise)


def images() -> Tables:
    """Each sample is an image, and noise for the generator."""
    whole = fashion()
    generator = torch.Generator().manual_seed(0)

    def part(table: Table) -> Table:
        small = F.avg_pool2d(table.inputs.view(-1, 1, 28, 28) / 127.5 - 1, 4).flatten(1)
        return Table(small, torch.randn(len(table), NOISE, generator=generator))

    return Tables("small fashion-mnist", part(whole.train), part(whole.held_out))


def frechet_distance(a: Tensor, b: Tensor) -> Tensor:
    """Squared, between the normal distributions that are fitted to the rows of each."""
    first = a.T.double().cov()
    second = b.T.double().cov()
    roots = torch.linalg.eigvals(first @ second).real.clamp(min=0).sqrt()
    return (a.mean(0) - b.mean(0)).square().sum() + (first.trace() + second.trace() - 2 * roots.sum()).float()


def loss(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, int]:
    """The players' losses in training. They say little about quality, so evaluation gives the Fréchet distance."""
    if model.training:
        return adversarial(model, batch)
    real, noise = batch
    return frechet_distance(real, model(noise)) * len(real), len(real)
