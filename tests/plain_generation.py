"""Generation without caches or batches, as a reference for the decoder."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn

from shoal.models.generation.generate import evaluating
from shoal.models.losses import logits_of


def sample(
    model: nn.Module,
    prompt: Sequence[int],
    *,
    tokens: int,
    context: int,
    temperature: float,
    generator: torch.Generator | None = None,
) -> list[int]:
    """`prompt` followed by `tokens` new ids. Each takes one random number, unless `temperature` is 0."""
    ids = list(prompt)
    with evaluating(model), torch.inference_mode():
        for _ in range(tokens):
            logits = logits_of(model(torch.tensor([ids[-context:]])))[0, -1].double()
            if temperature == 0:
                ids.append(int(logits.argmax()))
            else:
                cumulative = (logits / temperature).softmax(0).cumsum(0)
                ids.append(int((cumulative < torch.rand((), dtype=torch.float64, generator=generator)).sum()))
    return ids
