"""All workers step with the mean gradient over all samples: synchronous data parallelism.

Gradients are summed together with the weights of their samples, so unequal shares, masked tokens and workers without
any sample are weighted by what they really hold, and the result is that of one process on the joined batch.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial

from pydantic import Field
from torch import Tensor

from shoal.compress import parse
from shoal.core.state import Block
from shoal.core.world import Key, Peer, Tag
from shoal.mixing._base import Base, chosen
from shoal.mixing._encoding import FeedbackOptions
from shoal.mixing._factors import sum_by_factors
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._two_hops import CodedSum


class Options(FeedbackOptions):
    feedback: bool = Field(
        default=True,
        description="Send later what a lossy codec leaves out now (two more vectors of memory). Without it, small"
        " gradients may never arrive.",
    )


class AllReduce(Base):
    """x(t+1) = x(t) + local step with ``sum_i g_i / sum_i w_i``, the same on all workers to the bit.

    The sum travels as soon as the block is complete, during the rest of the backward pass: by a ring, or, in a codec,
    through the owners of chunks (`shoal.mixing._two_hops`); weights and use counts are exact in both.
    """

    traits = Traits(replicas_equal=True, gradients=True, lends=True, hides=True, reforms=True, factors=True)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = chosen(context, Options)
        codec = parse(options.codec)
        self._sum = None if codec.lossless else CodedSum(self.world, codec, feedback=options.feedback)
        self._orders: dict[Sequence[Peer], list[Key]] = defaultdict(list)
        for block in self.blocks:
            self._orders[block.owners.peers].append(block.key)

    async def update(self, block: Block, t: int) -> None:
        if self.guard.on:
            await self.compute("guard", partial(self._leave_out, block, t), 0.0)
        await (sum_by_factors(self.world, block, t) if block.spec.rows else self.reduce(block, block.wire, t))
        await self.step(block, scale=await self.gate.scale(block, t))

    def _leave_out(self, block: Block, t: int) -> None:
        """If my gradient is not finite: as if I had no samples in this step."""
        if not block.own_gradient_finite():
            block.wire.zero_()
            self.guard.refuse(self.world.me, t, "its gradient is not finite")

    async def reduce(self, block: Block, wire: Tensor, t: int) -> None:
        """Replace `wire`, laid out as the block's, by its sum over workers."""
        peers = block.owners.peers
        if self._sum is not None:
            await self._sum(block, wire[: block.numel], t, kind="reduce", tail=wire[block.numel :])
        elif len(peers) > 1:
            tag, order = Tag("reduce", t, block.key), self._orders[peers]
            await self.world.collective("sum", wire, peers, tag, nbytes=block.wire_nbytes, order=order)


strategy = AllReduce
