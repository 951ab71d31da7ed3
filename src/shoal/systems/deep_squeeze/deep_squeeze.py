"""DeepSqueeze: a local step, then gossip of compressed parameters with error feedback.

    v_i = x_i(t) + d_i(t) + e_i,   c_i = C(v_i),   e_i <- v_i - c_i
    x_i(t+1) = x_i(t) + d_i(t) + eta sum_j W_ij(t) (c_j - c_i)

The residual e_i is the only extra vector of memory. Compression never changes the workers' mean, and neighbours may
change freely. With eta = 1 and no codec it is adapt-then-combine gossip, x(t+1) = W (x(t) + d(t)).

Messages hold the parameters themselves, so quantising codecs suit it. They are needed before the next forward pass, and
overlap only the rest of the backward pass.

Source: Tang et al., "DeepSqueeze: Decentralization Meets Error-Compensated Compression", 2019.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import torch
from pydantic import Field

from shoal.compress import parse
from shoal.core.state import Block
from shoal.core.world import Message, Payload, Peer, Tag
from shoal.mixing._base import BaseMixing, options_of, topology_of
from shoal.mixing._encoding import BucketCodec, FeedbackOptions
from shoal.mixing._protocol import Context, Traits

RESIDUAL = "deep-squeeze.error"


class Options(FeedbackOptions):
    eta: float = Field(
        default=1.0,
        gt=0,
        le=1,
        description="Consensus step size. Lower it for coarse codecs, if the loss or the consensus distance jumps.",
    )


class DeepSqueeze(BaseMixing):
    """A worker without neighbours in a step leaves its residual unchanged."""

    traits = Traits(topology=True, lends=True, vectors=1, reforms=True, forgets=True)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        self.topology = topology_of(context)
        self.eta = options.eta
        self.coded = BucketCodec(self.world, parse(options.codec), hint="lower mixing.eta or optimizer.lr")

    async def update(self, block: Block, t: int) -> None:
        where = (block.owners.peers, block.owners.island, t, self.world.me)
        takes = self.topology.takes(*where)
        gives = self.topology.gives(*where)
        scale = await self.gate.scale(block, t)
        if len(takes) == 1 and not gives:
            await self.step(block, scale=scale)
            return
        size = self.coded.size(block.numel, block.g.dtype)
        body = await self.step(block, scale=scale, then=partial(self._encode, block, t), vectors=5, timing=size)
        tag = Tag("deep-squeeze", t, block.key)
        messages, sends = await self.swap_direct(tag, gives, takes, body)
        combine = partial(self._combine, block, takes, messages, body)
        await self.compute("mix", combine, (len(messages) + 2) * block.nbytes)
        for send in sends:
            await send

    def merged(self, done: int, peer: Peer) -> int:
        return self.reached(done, peer)

    def _encode(self, block: Block, t: int) -> Payload:
        """Encode the updated parameters plus the residual."""
        memory = block.mixing_state.setdefault(RESIDUAL, torch.zeros_like(block.g))
        memory.add_(block.x)
        body = self.coded.pack(block, memory, t)
        block.layout.clear_padding(memory.sub_(self.coded.unpack(body, memory)))
        return body

    def _combine(
        self, block: Block, takes: Mapping[Peer, float], messages: Mapping[Peer, Message], body: Payload
    ) -> None:
        """Apply the consensus step, summing in peer order; 16-bit parameters are summed in float32."""
        own = self.coded.unpack(body, block.g)
        moved = torch.zeros_like(block.g)
        for peer, message in messages.items():
            moved.add_(self.coded.unpack_from(message, block.g).sub_(own), alpha=self.eta * takes[peer])
        block.step(block.layout.clear_padding(moved.add_(block.x)), 0.0)


kind = "mixing"
strategy = DeepSqueeze
