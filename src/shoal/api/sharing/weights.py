"""Copies a script's trainable parameters to and from one vector, or ranges of it, in place."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate

import torch
from torch import Tensor, nn

from shoal.core.state.matrices import divide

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


def sample(tensor: Tensor, most: int) -> Tensor:
    """About `most` values, on the CPU. An odd stride reaches every column of a matrix whose width is a power of two."""
    values = tensor.detach().reshape(-1)
    return values[:: -(-len(values) // most) | 1].cpu()


class TrainableWeights:
    """The trainable parameters of `model`, and those of `optimizer` outside it, by their names."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer | None = None) -> None:
        parameters = named_parameters(model, optimizer)
        self.named = {name: parameter for name, parameter in parameters.items() if parameter.requires_grad}
        self._model = model
        self._optimizer = optimizer
        self._frozen = [parameter for parameter in parameters.values() if not parameter.requires_grad]
        self._optimized = self._count_optimized()
        self._parameters = [*self.named.values()]
        self._starts = [*accumulate((parameter.numel() for parameter in self._parameters), initial=0)]
        count = self._starts[-1]
        self.size = -(-count // PADDING) * PADDING
        """The length of the vector, with its padding."""
        self.is_adapter = 2 * count < sum(parameter.numel() for parameter in model.parameters())

    def matrices(self) -> list[tuple[int, int, int]]:
        """As `Block.matrices`, for the vector."""
        division = divide(self._model)
        names = division.hidden | (division.head - division.tied)
        return [
            (start, len(parameter), parameter.numel() // len(parameter))
            for (name, parameter), start in zip(self.named.items(), self._starts, strict=False)
            if name in names and parameter.ndim > 1 and parameter.numel()
        ]

    def newly_trained(self, *, searches_model: bool) -> str | None:
        """The name of a parameter that is trained by now, but is not in the vector.

        Args:
            searches_model: also for new modules that the optimizer lacks, which takes longer.
        """
        has_changed = self._count_optimized() != self._optimized or any(each.requires_grad for each in self._frozen)
        if not (has_changed or searches_model):
            return None
        known = set(map(id, self._parameters))
        parameters = named_parameters(self._model, self._optimizer)
        return next((name for name, each in parameters.items() if each.requires_grad and id(each) not in known), None)

    def count_frozen(self) -> int:
        """The parameters of the vector that have been frozen since."""
        return sum(not parameter.requires_grad for parameter in self._parameters)

    def _count_optimized(self) -> int:
        return sum(len(group["params"]) for group in self._optimizer.param_groups) if self._optimizer else 0

    def await_updates(self) -> None:
        """Wait for the work that is queued on the weights' device, by reading one of them."""
        self._parameters[-1].detach().flatten()[:1].tolist()

    @torch.no_grad()
    def load(self, vector: Tensor) -> None:
        for values, cut in self._parts(0, self.size, writes=True):
            values.copy_(vector[cut])

    @torch.no_grad()
    def store(self, vector: Tensor) -> None:
        for values, cut in self._parts(0, self.size):
            vector[cut].copy_(values)

    @torch.no_grad()
    def shift(self, start: int, stop: int, *, old: Tensor, new: Tensor) -> None:
        """Move the weights in this range as far as `new` is from `old`, which is rounded to the parameters' types."""
        for values, cut in self._parts(start, stop, writes=True):
            values.add_((new[cut] - old[cut].to(values.dtype)).to(values.device))

    @torch.no_grad()
    def store_change(self, start: int, stop: int, *, old: Tensor, change: Tensor) -> None:
        """Write into this range of `change` the `old` weights, rounded to the parameters' types, minus the present
        ones."""
        for values, cut in self._parts(start, stop):
            torch.sub(old[cut].to(values.dtype), values.to(change.device, change.dtype), out=change[cut])

    def _parts(self, start: int, stop: int, *, writes: bool = False) -> Iterator[tuple[Tensor, slice]]:
        """The flat values of each parameter in this range of the vector, and their place in it."""
        for k in range(bisect_right(self._starts, start) - 1, len(self._parameters)):
            parameter = self._parameters[k]
            offset = self._starts[k]
            if offset >= stop:
                return
            cut = slice(max(start, offset), min(stop, self._starts[k + 1]))
            flat = parameter.contiguous().view(-1)
            yield flat[cut.start - offset : cut.stop - offset], cut
            if writes and not parameter.is_contiguous():
                parameter.copy_(flat.view(parameter.shape))
