"""The intermediate results that a peer keeps during a flow-routed step, so that substitutes can resume from them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from torch import Tensor

from shoal.core.world import Key, Payload, Peer
from shoal.devices.gpu import Number
from shoal.errors import PeerLost
from shoal.runtime.step.stage_replicas import FlowPaths, Job
from shoal.runtime.step.wire import Mask

VALUE = "flow-value"
GRADIENT = "flow-gradient"
ResultKey = tuple[str, int, int]
"""`VALUE` or `GRADIENT`, the micro-batch, and the stage that made it."""


@dataclass(slots=True)
class StepLog:
    """This peer's results in step `t`. They survive the failure of other peers.

    Args:
        micros: the samples of each micro-batch.
        results: the activations and gradients that each stage sends, by name.
        masks: (micro-batch, stage, activation) → the elements that were sent.
        done: the (micro-batch, stage) pairs whose backward pass is included in the local gradients.
        losses, weights: of the micro-batches whose last stage was computed here.
        shared: the stages have exchanged their tied parameters.
        sealed: bucket → the local gradient before synchronisation; kept in elastic runs only.
    """

    t: int
    ways: FlowPaths
    micros: Sequence[Sequence[int]]
    results: dict[ResultKey, dict[str, Payload]] = field(default_factory=dict)
    masks: dict[tuple[int, int, str], Mask | None] = field(default_factory=dict)
    done: set[Job] = field(default_factory=set)
    losses: dict[int, Number] = field(default_factory=dict)
    weights: dict[int, Number] = field(default_factory=dict)
    shared: bool = False
    sealed: dict[Key, Tensor] = field(default_factory=dict)


def last_holder_lost(peer: Peer, t: int) -> PeerLost:
    return PeerLost(peer, t, "was the last peer that held its part of the model")
