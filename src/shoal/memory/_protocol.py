"""The interface of a memory strategy."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

import torch

from shoal.memory._keeper import Keeper
from shoal.memory._moves import Streams
from shoal.memory._types import Beside, Cost, Part
from shoal.utils import registry
from shoal.utils.registry import Chosen


class Memory(Protocol):
    """Constructed as ``strategy(options)``. If `updates_below`, buckets are synchronised and updated off the device."""

    updates_below: bool

    def streams(self, parts: Sequence[Part]) -> Streams:
        """The transfers that overlap the forward and backward passes of `parts`."""
        ...

    def cost(self, parts: Sequence[Part], *, flying: int) -> Cost:
        """The memory needed for `parts`, given in forward order.

        Args:
            flying: the most micro-batches in flight, that is, waiting for their backward pass.
        """
        ...

    def keeper(self, device: torch.device, folder: Path, beside: Beside) -> Keeper:
        """The offload manager for a worker that computes on `device`.

        Args:
            folder: directory for offload files, if `device` is a CPU.
        """
        ...


def make(chosen: Chosen) -> Memory:
    """Construct the strategy `chosen`: a name, or a table with a name and options.

    Raises:
        UserError: the name is unknown.
        pydantic.ValidationError: an option is unknown or invalid.
    """
    name, _ = registry.split(chosen)
    made: Memory = registry.strategy("memory", name)(registry.options("memory", chosen) or registry.NoOptions())
    return made


def cost(chosen: Chosen, parts: Sequence[Part], *, flying: int = 1) -> Cost:
    """`Memory.cost` of the strategy `chosen`."""
    return make(chosen).cost(parts, flying=flying)
