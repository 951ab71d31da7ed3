"""Inputs and results of the memory cost model, and the callback that starts a background transfer."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

Beside = Callable[[Callable[[], Any], str, str, float], Callable[[], Any]]
"""``beside(fn, label, lane, nbytes)`` starts `fn` in the background and returns a wait function; see `World.beside`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """One layer of a segment: its sizes in bytes, and its compute time for one micro-batch.

    Args:
        parameters: all parameters, including frozen ones.
        gradients: gradients of the trainable parameters.
        state: parameters, gradients, and the state of the optimizer and the synchronisation algorithm.
        saved: activations that one micro-batch saves for its backward pass.
        forward_s, backward_s: compute time; `backward_s` includes any recomputation.
        unit: adjacent layers with the same number are recomputed together; None if the layer is not recomputed.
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
    """Bandwidths of a device's offload storage, in bytes per second.

    Args:
        load, store: to and from the device; the two directions are independent.
        update: reads and writes of an optimizer step on offloaded state.
    """

    load: float
    store: float
    update: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """A segment's peak bytes on the device, excluding operator workspace, and in offload storage."""

    device_bytes: float
    below_bytes: float = 0.0
