"""The offload manager of lean state, and the working copies of the weights with which its passes compute."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from shoal.memory._keeper import Keeper
from shoal.memory._place import Place
from shoal.memory._shuttle import Shuttle
from shoal.memory._types import Beside
from shoal.tensors.storage import replaced_data

MOMENTUM_DTYPE = torch.bfloat16
WORKING_DTYPE = torch.bfloat16
"""float16 is none, since a worker changes from that to float32 if its values overflow."""


def castable(model: nn.Module) -> set[str]:
    """The names of the trained parameters that only linear layers read, so that autocast would cast them anyway."""
    linear = set[Tensor]()
    others = set[Tensor]()
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False):
            (linear if isinstance(module, nn.Linear) and name == "weight" else others).add(parameter)
    return {name for name, p in model.named_parameters() if p.requires_grad and p in linear and p not in others}


class LeanKeeper(Keeper):
    """A parameter has a working copy on the device if it is `castable` or offloaded. That is written after each of its
    changes, and not in each pass. A copy of the model borrows the same memory.

    Args:
        below: the offload storage.
        offloads_weights: the exact weights and the optimizer's state are there too.
    """

    def __init__(self, below: Place, beside: Beside, device: torch.device, *, offloads_weights: bool) -> None:
        self.below = below
        self.place = below if offloads_weights else None
        self.device = device
        self.shuttle = Shuttle(device, beside)
        self._names: dict[Tensor, str] = {}
        self._copies: dict[str, Tensor] = {}
        self._sources: dict[str, Tensor] = {}
        """Name → the parameter whose present values its working copy has."""

    def take(self, model: nn.Module, names: Collection[str], dtype: torch.dtype | None = None) -> None:
        self._names = {p: name for name, p in model.named_parameters() if name in names}
        self._sources.clear()
        self._copies.clear()
        cast = castable(model) if dtype == WORKING_DTYPE else ()
        for parameter, name in self._names.items():
            if name in cast:
                parameter.grad_dtype = None  # or a gradient would be cast to the type of the exact weight, and back
            if name in cast or self.place is not None:
                own_dtype = WORKING_DTYPE if name in cast else parameter.dtype
                self._copies[name] = torch.empty_like(parameter, dtype=own_dtype, device=self.device)

    def note_writing(self, parameter: Tensor) -> None:
        self._sources.pop(self._names[parameter], None)

    def refresh(self, parameter: Tensor, values: Tensor) -> None:
        """Write the working copy of `parameter`, whose new `values` are on the device."""
        self._write(self._names[parameter], parameter, values)

    @contextmanager
    def present(self, model: nn.Module, kind: Hashable) -> Iterator[None]:
        pairs: list[tuple[Tensor, Tensor]] = []
        for name, parameter in model.named_parameters():
            if name in self._copies:
                if self._sources.get(name) is not parameter:
                    self._write(name, parameter, parameter.data.to(self.device))
                pairs.append((parameter, self._copies[name]))
            elif parameter.device.type != self.device.type:  # of a copy that reads the algorithm's state
                pairs.append((parameter, parameter.data.to(self.device)))
        with replaced_data(pairs):
            yield

    @torch.no_grad()
    def _write(self, name: str, source: Tensor, values: Tensor) -> None:
        self._copies[name].copy_(values)
        self._sources[name] = source
