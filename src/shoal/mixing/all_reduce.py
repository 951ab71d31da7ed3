"""Synchronous data parallelism: all workers step with the mean gradient over all samples.

Gradients are weighted by their samples, so the result equals that of one process on the combined batch, even with
unequal shares, masked tokens or idle workers. Replicas stay bit-identical. The sum uses a ring, in which each worker
sends 2(n-1)/n of the gradient and waits for 2(n-1) latencies; two workers swap their gradients in one. With a codec it
takes the two hops of `direct-all-reduce` instead, so that each element is encoded only twice.

Sources: Patarasuk and Yuan, 2009 (the ring); with a codec and error feedback, Tang et al., "DoubleSqueeze: Parallel
Stochastic Gradient Descent with Double-pass Error-Compensated Compression", ICML 2019.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from pydantic import Field
from torch import Tensor

from shoal.compress import parse
from shoal.compress.none import is_dense
from shoal.core.state import Block
from shoal.core.world import Key, Peer, Tag
from shoal.mixing._base import BaseMixing, options_of
from shoal.mixing._encoding import FeedbackOptions
from shoal.mixing._factors import sum_by_factors
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._two_hops import CompressedSum


class Options(FeedbackOptions):
    feedback: bool = Field(
        default=True,
        description="Error feedback for a lossy codec, which sign and top-k codecs need. It takes two more vectors of"
        " memory, or four in an elastic run.",
    )


class AllReduce(BaseMixing):
    """x(t+1) = x(t) + local step with ``sum_i g_i / sum_i w_i``, the same on all workers to the bit.

    A bucket's sum starts as soon as its gradient is complete, and overlaps the rest of the backward pass. Sample
    weights and use counts are never compressed.
    """

    traits = Traits(
        replicas_equal=True, gradients=True, lends=True, hides=True, reforms=True, factors=True, lean_bytes=0.0
    )

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        codec = parse(options.codec)
        self._coded_sum = None if is_dense(codec) else CompressedSum(self.world, codec, feedback=options.feedback)
        self._orders: dict[Sequence[Peer], list[Key]] = defaultdict(list)
        for block in self.blocks:
            self._orders[block.owners.peers].append(block.key)

    async def update(self, block: Block, t: int) -> None:
        if self.guard.on and not self.gate.expects_overflow:
            await self.compute("guard", partial(self._discard_if_not_finite, block, t), 0.0)
        if block.spec.rows:
            square_norm = await self.reduce_factors(block, t)
        else:
            square_norm = await self.reduce(block, block.wire, t)
        await self.clip_and_step(block, t, square=square_norm)

    def _discard_if_not_finite(self, block: Block, t: int) -> None:
        """Replace a non-finite local gradient by that of a worker without samples."""
        if not block.own_gradient_finite():
            block.wire.zero_()
            self.guard.refuse(self.world.me, t, "its gradient is not finite")

    async def reduce_factors(self, block: Block, t: int) -> None:
        """Sum the bucket's gradients by sending their factors."""
        await sum_by_factors(self.world, block, t)

    async def reduce(self, block: Block, wire: Tensor, t: int) -> float | None:
        """Replace `wire`, which is laid out like `block.wire`, by its sum over workers. A subclass that learns the
        sum's `Block.square_norm` on the way returns it."""
        peers = block.owners.peers
        if self._coded_sum is not None:
            await self._coded_sum(block, wire[: block.numel], t, kind="reduce", tail=wire[block.numel :])
        elif len(peers) > 1:
            tag = Tag("reduce", t, block.key)
            order = self._orders[peers]
            await self.world.collective("sum", wire, peers, tag, nbytes=block.wire_nbytes, order=order)


def traits(options: Options | None) -> Traits:
    is_exact = options is None or is_dense(parse(options.codec))
    return AllReduce.traits if is_exact else replace(AllReduce.traits, lean_bytes=None)


strategy = AllReduce
