"""The seam's signature: what there is to be kept, and what it costs to keep it in one way or another."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import torch

from shoal.utils import registry
from shoal.utils.registry import Chosen

if TYPE_CHECKING:
    from shoal.memory._keeper import Keeper
    from shoal.memory._moves import Streams

Beside = Callable[[Callable[[], Any], str, str, float], Callable[[], Any]]
"""``beside(fn, label, lane, nbytes)``: `World.beside`, of a computation that touches so many bytes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """A layer of a segment: bytes, and seconds of one micro-batch.

    Args:
        parameters: what its passes read: parameters, frozen ones, too.
        gradients: of those that are trained.
        state: all that is kept of its parameters: they themselves, gradients, what optimizer and mixing keep.
        saved: what a micro-batch in flight keeps for its backward pass.
        forward_s, backward_s: of computing; the latter with the forward pass that is made again, if it is.
        unit: neighbours with the same number are made again together, on the way back; None: this one is not.
    """

    parameters: float
    gradients: float
    state: float
    saved: float
    forward_s: float = 0.0
    backward_s: float = 0.0
    unit: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Below:
    """The level below a device, in bytes per second.

    Args:
        load, store: to the device, and from it; both at a time.
        update: what an optimizer that steps there reads and writes.
    """

    load: float
    store: float
    update: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """The bytes that a segment comes to: on the device at most, beside what an operator needs while it runs, and below.
    How long its passes take follows from `Memory.streams`."""

    device_bytes: float
    below_bytes: float = 0.0


class Memory(Protocol):
    """``strategy(options)`` makes one. `updates_below`: are blocks below, where they are mixed and updated?"""

    updates_below: bool

    def streams(self, parts: Sequence[Part]) -> Streams:
        """What the passes of `parts` move beside computing."""
        ...

    def cost(self, parts: Sequence[Part], *, flying: int) -> Cost:
        """What `parts`, which are computed in this order and back, come to.

        Args:
            flying: micro-batches whose backward pass is still to come, at most.
        """
        ...

    def keeper(self, device: torch.device, folder: Path, beside: Beside) -> Keeper:
        """What does so, for a worker that computes on `device`.

        Args:
            folder: where files may lie, if `device` is a CPU.
        """
        ...


def make(chosen: Chosen) -> Memory:
    """What `chosen`, a name or a table with a name and options, stands for.

    Raises:
        UserError: there is none of this name.
        pydantic.ValidationError: it has no such option, or cannot use a value.
    """
    name, _ = registry.split(chosen)
    made: Memory = registry.strategy("memory", name)(registry.options("memory", chosen) or registry.NoOptions())
    return made


def cost(chosen: Chosen, parts: Sequence[Part], *, flying: int = 1) -> Cost:
    """`Memory.cost` of what `chosen` stands for."""
    return make(chosen).cost(parts, flying=flying)
