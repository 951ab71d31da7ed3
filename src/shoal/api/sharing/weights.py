"""Copies a script's trainable parameters to and from one vector, in place."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor, nn

PADDING = 64
"""The vector's length is a multiple of this. Its bucket then needs no padding of its own, so the vector fills it."""


def named_parameters(model: nn.Module, optimizer: torch.optim.Optimizer | None) -> dict[str, nn.Parameter]:
    """The parameters of `model`, and then those that only `optimizer` has, which are named by their places in it."""
    named = dict(model.named_parameters())
    known = {id(parameter) for parameter in named.values()}
    for number, group in enumerate(optimizer.param_groups if optimizer else ()):
        for place, parameter in enumerate(group["params"]):
            if id(parameter) not in known:
                named[f"param_groups[{number}]['params'][{place}]"] = parameter
    return named


class TrainableWeights:
    """The trainable parameters of `model`, and those of `optimizer` outside it, by their names."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer | None = None) -> None:
        parameters = named_parameters(model, optimizer)
        self.named = {name: parameter for name, parameter in parameters.items() if parameter.requires_grad}
        self._sizes = [parameter.numel() for parameter in self.named.values()]
        self.size = -(-sum(self._sizes) // PADDING) * PADDING
        """The length of the vector, with its padding."""
        self.is_adapter = 2 * sum(self._sizes) < sum(parameter.numel() for parameter in model.parameters())

    @torch.no_grad()
    def load(self, vector: Tensor) -> None:
        for parameter, part in self._parts(vector):
            parameter.copy_(part)

    @torch.no_grad()
    def store(self, vector: Tensor) -> None:
        for parameter, part in self._parts(vector):
            part.copy_(parameter)

    @torch.no_grad()
    def store_change(self, loaded: Tensor, vector: Tensor) -> None:
        """Write into `vector` the weights that were `loaded`, rounded to the parameters' types, minus the present
        ones."""
        for (parameter, part), (_, before) in zip(self._parts(vector), self._parts(loaded), strict=True):
            part.copy_(parameter)
            torch.sub(before.to(parameter.dtype), part, out=part)

    def _parts(self, vector: Tensor) -> Iterator[tuple[nn.Parameter, Tensor]]:
        parts = vector[: sum(self._sizes)].split(self._sizes)
        for parameter, part in zip(self.named.values(), parts, strict=True):
            yield parameter, part.view(parameter.shape)
