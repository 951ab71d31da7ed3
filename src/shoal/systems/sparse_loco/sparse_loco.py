"""SparseLoCo: DiLoCo for the slowest links, sending only the largest elements of each delta, in two bits each.

    every H steps   e_i <- b e_i + theta - x_i;  s_i = C(e_i);  e_i <- e_i - s_i
                    theta <- theta - eta mean_i s_i;  x_i <- theta

The residual e_i stays local, decays by b, and takes the place of DiLoCo's outer momentum. With a lossless C, b = 0 and
eta = 1 this is `local-sgd`. Fragments and overlap work as in `diloco`; there is no topology and no trimmed mean.

A sum of sparse vectors is not sparse, so every worker sends s_i to every other: by default 0.23 bits per parameter and
peer. By default the mean of an element is over the workers that sent it. In runs with few rounds, ``keep = 0.5``
reached a lower loss.

Source: "Communication Efficient LLM Pre-training with SparseLoCo", 2025.
"""

from __future__ import annotations

from collections.abc import Coroutine, Iterable, Mapping
from functools import partial
from typing import Any, Literal, Self

import torch
from pydantic import Field, model_validator
from torch import Tensor

from shoal.compress import parse
from shoal.core.state import Block
from shoal.core.world import Message, Payload, Peer, Tag
from shoal.mixing._encoding import BucketCodec, CodecName
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._residuals import Residuals, rounds_met
from shoal.systems.diloco import diloco
from shoal.utils.units import WrongValueError

RESIDUAL = "sparse-loco.memory"


class Options(diloco.Options):
    period: int = Field(
        default=30,
        ge=1,
        description="H, the inner steps between a fragment's outer steps. Raise it if workers wait for the network;"
        " lower it if the loss suffers.",
    )
    outer_lr: float = Field(default=1.0, gt=0, description="eta, the learning rate of the outer optimizer.")
    outer_momentum: float = Field(
        default=0.0, ge=0, lt=1, description="Outer momentum; the residual already acts as one."
    )
    codec: CodecName = Field(
        default="top-signs/64",
        description='Codec for the deltas. "top-signs/128" keeps twice as much; try it before lowering `period`.',
    )
    decay: float = Field(
        default=0.95,
        ge=0,
        le=1,
        description="b, the factor applied to the residual at each outer step. Lower it if the loss jumps after outer"
        " steps.",
    )

    over: Literal["workers", "senders"] = Field(
        default="senders",
        description='Average each element over the "senders" that kept it, as in the authors\' code, or over all'
        ' "workers", as in the paper, which gives smaller steps and a higher loss.',
    )

    @model_validator(mode="after")
    def _no_trimmed_mean(self) -> Self:
        if self.mean.startswith("trimmed-mean"):
            why = "few workers send each element, so trimming would leave nothing"
            raise WrongValueError(why, 'write "centred-clipping"', key="mean")
        return self


class SparseLoCo(diloco.DiLoCo):
    """State per bucket: that of `diloco`, and the residual."""

    traits = Traits(lends=True, vectors=4, reforms=True, common=diloco.DiLoCo.traits.common)
    kind = Options

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        assert isinstance(self.options, Options)
        self._residuals = Residuals(self.world, rounds_met)
        self._over = self.options.over
        self._codec = BucketCodec(self.world, parse(self.options.codec))

    def coded_sum(self, name: str) -> None:
        """Deltas are summed only on arrival, never in transit."""

    async def _start_round(self, block: Block, t: int) -> Coroutine[Any, Any, Tensor]:
        size = self._codec.size(block.numel, block.g.dtype)
        body = await self.compute("outer", partial(self._pack, block, t), 8.0 * block.nbytes, timing=size)
        return self._gather(block, Tag("outer", t, block.key), body)

    def _pack(self, block: Block, t: int) -> Payload:
        """Encode this round's delta plus the decayed residual, and keep the new residual."""
        options = self.options
        state = block.mixing_state
        assert isinstance(options, Options)
        self._residuals.begin(block, t)
        wanted = (self._residuals.of(block, RESIDUAL) * options.decay).add_(state[diloco.ANCHOR] - block.x)
        body = self._codec.pack(block, wanted, t)
        left = wanted.sub_(self._codec.unpack(body, wanted))
        block.layout.clear_padding(self._residuals.keep(block, RESIDUAL, left))
        return body

    async def _gather(self, block: Block, tag: Tag, body: Payload) -> Tensor:
        peers = block.owners.peers
        others = [peer for peer in peers if peer != self.world.me]
        messages, sends = await self.swap_direct(tag, others, peers, body)
        add = partial(self._mean, block, tag.step, messages, body)
        found = await self.compute("outer", add, (len(peers) + 1.0) * block.nbytes, timing=block.g)
        for send in sends:
            await send
        return found

    def _mean_of(self, block: Block, shares: Iterable[Tensor], count: int) -> Tensor:
        total = torch.zeros_like(block.g)
        senders = torch.zeros_like(block.g) if self._over == "senders" else None
        for share in shares:
            total.add_(share)
            if senders is not None:
                senders.add_(share != 0)
        block.layout.clear_padding(total)
        return total.div_(count) if senders is None else total.div_(senders.clamp_(min=1))

    def _mean(self, block: Block, t: int, messages: Mapping[Peer, Message], body: Payload) -> Tensor:
        """The mean of the contributions that the guard accepts, in peer order so that all get the same bits."""
        peers = block.owners.peers
        reads = {peer: partial(self._codec.unpack_from, message, block.g) for peer, message in messages.items()}
        reads[self.world.me] = partial(self._codec.unpack, body, block.g)
        if not self.guard.on:
            return self._mean_of(block, (reads[peer]() for peer in peers), len(peers))
        weights = dict.fromkeys(peers, 1.0)
        if self._over == "senders" and not self.guard.robust:
            usable = self.guard.usable(t, reads, weights)
            return self._mean_of(block, usable.values(), len(usable))
        mean = self.guard.mean(t, reads, weights, centre=self.last_mean(block))
        block.layout.clear_padding(mean)
        return mean


rhythm = diloco.rhythm


kind = "mixing"
strategy = SparseLoCo
