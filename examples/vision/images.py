"""Synthetic images: each class is a noisy grating with its own colour and direction.

There is nothing to download, and a small ResNet learns them in a minute. Image k depends only on k and the seed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import torch
from torch import Tensor

from shoal.data import Corpus


class Images:
    """Samples (image [3, size, size], label) numbered 0 … count − 1."""

    def __init__(self, count: int, size: int, classes: int, noise: float, seed: int) -> None:
        self._count, self._size, self._classes, self._noise, self._seed = count, size, classes, noise, seed
        along = torch.arange(size) / size
        y, x = torch.meshgrid(along, along, indexing="ij")
        turn = torch.arange(classes) * (torch.pi / classes)
        waves = torch.sin(2 * torch.pi * 3 * (turn.cos()[:, None, None] * x + turn.sin()[:, None, None] * y))
        colour = torch.stack([torch.cos(turn + shift) for shift in (0.0, 2.1, 4.2)], dim=1)
        self._clean = waves[:, None] * colour[:, :, None, None]  # [classes, 3, size, size]

    def __len__(self) -> int:
        return self._count

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, Tensor]:
        labels = torch.tensor([k % self._classes for k in samples])
        noise = torch.stack([self._draw(k) for k in samples])
        return self._clean[labels] + self._noise * noise, labels

    def _draw(self, k: int) -> Tensor:
        generator = torch.Generator().manual_seed(self._seed * 1_000_003 + k)
        return torch.randn(3, self._size, self._size, generator=generator)


class Gratings(Corpus):
    def __init__(self, count: int, size: int, classes: int, noise: float) -> None:
        self.train, self.held_out = Images(count, size, classes, noise, 0), Images(256, size, classes, noise, 1)
        self.tokens_per_sample, self.vocab = 1, None
        self._named = f"gratings {count} {size} {classes} {noise}"

    def digest(self) -> str:
        return hashlib.sha256(self._named.encode()).hexdigest()[:16]


def gratings(count: int = 4096, size: int = 32, classes: int = 10, noise: float = 1.0) -> Corpus:
    """A `shoal.data.Corpus` of synthetic images."""
    return Gratings(count, size, classes, noise)
