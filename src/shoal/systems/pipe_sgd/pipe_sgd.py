"""Pipe-SGD: all-reduce overlapped with the next step, so each update uses the previous step's mean gradient.

    x(t+1) = x(t) + local step with the mean gradient of step t - 1

Replicas stay equal, and no worker waits as long as a sum is shorter than a step. Step 0 leaves the parameters
unchanged, and the last step's gradient is unused. Clipping and the finiteness check happen in the step that uses a
gradient. A checkpoint waits for the sum in flight and stores it. It takes two more vectors of memory.

The stale gradient limits the learning rate. Along a direction of curvature h, momentum b is normally stable up to
lr h = 2 (1 + b) / (1 - b), which is 38 for b = 0.9, but here only up to lr h = 1 for any b. Prefer
`delayed-gradient-averaging` or `gossip`, whose gradients are fresh.

Source: Li et al., "Pipe-SGD: A Decentralized Pipelined SGD Framework for Distributed Deep Net Training", NeurIPS 2018
(pipeline width 2).
"""

from __future__ import annotations

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Key
from shoal.mixing._protocol import Context, Traits
from shoal.mixing.all_reduce import AllReduce, Options
from shoal.tensors.finite import finite

__all__ = ["Options", "PipeSGD"]

MEAN = "pipe-sgd.mean"
"""State key of the mean gradient that has arrived [numel]; NaN where no worker used a parameter."""


class PipeSGD(AllReduce):
    """A bucket's sum is awaited when its next gradient is complete, which is then sent in turn."""

    traits = Traits(replicas_equal=True, gradients=True, vectors=2)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._own_sums: dict[Key, Tensor] = {}

    async def update(self, block: Block, t: int) -> None:
        if block.key in self._flight:
            await self._flight.pop(block.key)
        mine = await self.compute(
            "turn", lambda: self._swap_gradient(block), 4.0 * block.wire_nbytes, timing=block.wire
        )
        self._flight[block.key] = self.world.spawn(self._reduce_and_store(block, mine, t), "reduce")
        await self.step(block, scale=await self.gate.scale(block, t))

    async def _reduce_and_store(self, block: Block, wire: Tensor, t: int) -> None:
        await self.reduce(block, wire, t)
        await self.compute("mean", lambda: _store_mean(block, wire), 2.0 * block.wire_nbytes)

    def _swap_gradient(self, block: Block) -> Tensor:
        """Return a copy of the local `wire`, and put the previous mean gradient in its place."""
        mine = block.wire.clone()
        mean = block.mixing_state.get(MEAN)
        previous_sum = self._own_sums.get(block.key, torch.zeros_like(block.own_sum))
        self._own_sums[block.key] = block.own_sum
        block.own_sum = previous_sum
        if mean is None:
            block.wire.zero_()
            return mine
        used = [not size or not bool(mean[at].isnan()) for at, size in _extents(block)]
        block.g.copy_(mean)
        if not all(used):
            block.g.masked_fill_(mean.isnan(), 0.0)
        block.count(1.0, used)
        return mine


def _store_mean(block: Block, wire: Tensor) -> None:
    """Store the mean of the sum `wire` under `MEAN`. A non-finite mean is stored as infinity, for the gate to skip."""
    weight, *uses = wire[block.numel :].tolist()
    mean = wire[: block.numel].mul_(1.0 / weight if weight else 0.0)
    if not finite(mean):
        mean.fill_(torch.inf)
    for (at, size), use in zip(_extents(block), uses, strict=True):
        if not use:
            mean[at : at + size] = torch.nan
    block.mixing_state[MEAN] = mean


def _extents(block: Block) -> list[tuple[int, int]]:
    return list(zip(block.layout.starts, block.layout.sizes, strict=True))


kind = "mixing"
strategy = PipeSGD
