"""A small network that an algorithm trains for its own use, without touching global randomness."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Generator, Tensor


class Perceptron:
    """``x @ linear + tanh(x @ inner) @ outer``, on the CPU in float32. It starts as the given linear map.

    `linear` may be a stack of maps [positions, inputs, outputs], for rows [positions, rows, inputs]. The positions
    share the other weights.
    """

    def __init__(self, linear: Tensor, hidden: int, generator: Generator) -> None:
        inputs, outputs = linear.shape[-2:]
        self.linear = linear.float().clone(memory_format=torch.contiguous_format)
        self.inner = torch.randn(inputs, hidden, generator=generator) / inputs**0.5
        self.outer = torch.zeros(hidden, outputs)

    @property
    def weights(self) -> list[Tensor]:
        return [self.linear, self.inner, self.outer]

    def __call__(self, x: Tensor) -> Tensor:
        return x @ self.linear + torch.tanh(x @ self.inner) @ self.outer


def fit(
    networks: Sequence[Perceptron],
    inputs: Tensor,
    targets: Tensor,
    *,
    steps: int,
    lr: float,
    batch: int,
    generator: Generator,
) -> None:
    """Train the composition of `networks` on the squared error, by Adam.

    A fifth of the rows is held out, and the weights that are best on it are kept, which may be the initial ones.
    """
    order = torch.randperm(inputs.shape[-2], generator=generator)
    held_out = order[: min(batch, len(order) // 5)]
    training = order[len(order) // 5 :]
    if not len(held_out):
        return
    weights = [weight for network in networks for weight in network.weights]

    def error(rows: Tensor) -> Tensor:
        x = inputs[..., rows, :]
        for network in networks:
            x = network(x)
        return (x - targets[..., rows, :]).square().mean()

    lowest = float(error(held_out))
    best = [weight.clone() for weight in weights]
    optimizer = torch.optim.Adam([weight.requires_grad_() for weight in weights], lr=lr)
    for _ in range(steps):
        descend(optimizer, lambda: error(training[torch.randint(len(training), (batch,), generator=generator)]))
        with torch.no_grad():
            if (found := float(error(held_out))) < lowest:
                lowest = found
                best = [weight.clone() for weight in weights]
    for weight, value in zip(weights, best, strict=True):
        weight.requires_grad_(False).copy_(value)


def descend(optimizer: torch.optim.Optimizer, loss: Callable[[], Tensor]) -> None:
    """Take one step, also where gradients are disabled."""
    with torch.enable_grad():
        loss().backward()
    optimizer.step()
    optimizer.zero_grad()
