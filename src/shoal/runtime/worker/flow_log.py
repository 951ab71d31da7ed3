"""What a peer keeps of a step along flows until it is over, so that others can go on from it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from torch import Tensor

from shoal.core.world import Key, Payload, Peer
from shoal.errors import PeerLost
from shoal.runtime.worker.pools import Job, Ways
from shoal.runtime.worker.wire import Mask
from shoal.utils.gpu import Number

VALUE, GRADIENT = "flow-value", "flow-gradient"
Made = tuple[str, int, int]
"""`VALUE` or `GRADIENT`, the micro-batch, and the stage that made it."""


@dataclass(slots=True)
class Book:
    """What this peer has made of step `t`. It outlives the loss of others.

    Args:
        micros: the samples of each micro-batch.
        made: by value; what a stage hands on, and what it hands back.
        masks: of a value at a stage: which of its elements travel.
        done: stages whose backward pass of a micro-batch is in my gradients.
        losses, weights: of micro-batches whose last stage I have computed.
        shared: stages have the parameters that they borrow from each other.
        sealed: my gradients as they were before they were exchanged, by block; only where others may be lost.
    """

    t: int
    ways: Ways
    micros: Sequence[Sequence[int]]
    made: dict[Made, dict[str, Payload]] = field(default_factory=dict)
    masks: dict[tuple[int, int, str], Mask | None] = field(default_factory=dict)
    done: set[Job] = field(default_factory=set)
    losses: dict[int, Number] = field(default_factory=dict)
    weights: dict[int, Number] = field(default_factory=dict)
    shared: bool = False
    sealed: dict[Key, Tensor] = field(default_factory=dict)


def last_one(peer: Peer, t: int) -> PeerLost:
    return PeerLost(peer, t, "was the last one who held its part of the model")
