"""Makes the final models of an elastic run's members equal, so that each can export it from its own folder."""

from __future__ import annotations

import torch

from shoal.core.state import transfer
from shoal.runtime.loop.consensus import MeanModel
from shoal.runtime.step.setup import Parts


def replicas_differ(parts: Parts) -> bool:
    """Whether the members' parameters or buffers may differ, although their mean is the run's model."""
    traits = parts.mixing.traits
    if parts.loaded is None or traits.federated or not traits.agrees:
        return False
    return not traits.replicas_equal or bool(transfer.buffers(parts.loaded.model))


def adopt(parts: Parts, mean: MeanModel) -> None:
    """Replace this member's parameters and buffers with their `mean` over all members. Call it inside a computation."""
    assert parts.loaded is not None
    for block in parts.blocks if mean.average_parameters else ():
        values = torch.empty_like(block.x)
        for name, piece in block.pieces(values):
            piece.copy_(mean.parameters[name].detach())
        block.step(values, 0.0)
    transfer.take_buffers(parts.loaded.model, transfer.buffers(mean.copy))
