"""Inputs and results of the memory cost model, and the callback that starts a background transfer."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

Beside = Callable[[Callable[[], Any], str, str, float], Callable[[], Any]]
"""``beside(fn, label, lane, nbytes)`` starts `fn` in the background and returns a wait function; see `World.beside`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LeanSizes:
    """The bytes of a model's vectors under `shoal.memory.lean`.

    Args:
        cast_bytes: of the 16-bit working copies.
        uncast_bytes: of the parameters that have none.
        optimizer_bytes, algorithm_bytes: of the state of the optimizer, and of the synchronisation algorithm.
        round_bytes: what that algorithm needs on the device, also during passes.
        update_bytes, visit_bytes: what an update needs on the device, and in addition if its vectors are offloaded.
    """

    cast_bytes: float
    uncast_bytes: float
    optimizer_bytes: float
    algorithm_bytes: float
    round_bytes: float
    update_bytes: float
    visit_bytes: float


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
        lean: set if the part is the whole model, and is planned with lean state.
    """

    parameters: float
    gradients: float
    state: float
    saved: float
    forward_s: float = 0.0
    backward_s: float = 0.0
    unit: int | None = None
    lean: LeanSizes | None = None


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
