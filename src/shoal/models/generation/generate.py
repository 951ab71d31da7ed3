"""What all text generation needs: a model's evaluation mode, and a weighted draw from one random number."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn


@contextmanager
def evaluating(model: nn.Module) -> Iterator[None]:
    """Evaluation mode, after which each module returns to the mode that it had."""
    modes = [(module, module.training) for module in model.modules()]
    if any(training for _, training in modes):  # it may be entered for every token
        model.eval()
    try:
        yield
    finally:
        for module, training in modes:
            if module.training != training:
                module.training = training


def inverse_transform(weights: Tensor, uniform: Tensor) -> Tensor:
    """An index [...] drawn in proportion to `weights` [..., V], with one random number of `uniform` [...] for each.

    `torch.multinomial` would draw V of them.
    """
    cumulative = weights.cumsum(-1, dtype=torch.float64)
    points = uniform.to(weights.device)[..., None] * cumulative[..., -1:]
    return torch.searchsorted(cumulative, points)[..., 0].clamp_(max=weights.shape[-1] - 1)
