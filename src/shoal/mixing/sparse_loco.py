"""Outer steps on the largest of what workers have learnt, in two bits each; the rest is remembered (SparseLoCo).

    every H steps   e_i <- b e_i + theta - x_i;  s_i = C(e_i);  e_i <- e_i - s_i
                    theta <- theta - eta mean_i s_i;  x_i <- theta

C keeps the largest elements of every chunk. What it leaves out comes later, and is slowly forgotten: e_i does what the
outer momentum does in `diloco`, and never travels. With C lossless, b = 0 and eta = 1 it is `local-sgd`.

Everybody sends s_i to everybody, since a sum of them is no longer sparse. So traffic grows with the workers, which is
less than a whole model for hundreds of them. The mean is over all workers, also where few have sent an element.

Source: "Communication Efficient LLM Pre-training with SparseLoCo", 2025.
"""

from __future__ import annotations

from collections.abc import Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Literal, Self

import torch
from pydantic import Field, model_validator
from torch import Tensor

from shoal.compress import parse
from shoal.core.state import Block
from shoal.core.world import Message, Payload, Peer, Tag, Task
from shoal.mixing import diloco
from shoal.mixing._encoding import CodecName, Coded
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._residuals import Memories, rounds_met
from shoal.utils.units import WrongValueError

MEMORY = "sparse-loco.memory"


class Options(diloco.Options):
    period: int = Field(
        default=30,
        ge=1,
        description="Inner steps between two outer steps of a fragment. Raise it if workers wait for the network; lower"
        " it if the loss suffers.",
    )
    outer_lr: float = Field(default=1.0, gt=0, description="Learning rate of the outer steps.")
    outer_momentum: float = Field(default=0.0, ge=0, lt=1, description="Their momentum; the memory acts as one.")
    codec: CodecName = Field(
        default="top-signs/64",
        description='The codec of what workers send each other: "top-signs/128" keeps twice as much of a chunk.',
    )
    decay: float = Field(
        default=0.95,
        ge=0,
        le=1,
        description="What is left of a worker's memory at its next outer step. Lower it if the loss jumps after outer"
        " steps.",
    )

    over: Literal["workers", "senders"] = Field(
        default="workers",
        description='Whose mean an element moves by: of all "workers", or of the "senders" that have kept it. That is'
        " larger, the more so the fewer have.",
    )

    @model_validator(mode="after")
    def _few_speak(self) -> Self:
        if self.mean.startswith("trimmed-mean"):
            why = "of what few workers send of an element, trimming leaves nothing"
            raise WrongValueError(why, 'write "centred-clipping"', key="mean")
        return self


class SparseLoCo(diloco.DiLoCo):
    """State per block: what `diloco` has, and the memory."""

    traits = Traits(lends=True, vectors=4, reforms=True, common=diloco.DiLoCo.traits.common)
    kind = Options

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        assert isinstance(self.options, Options)
        self._memories = Memories(self.world, rounds_met)
        self._over, self._said = self.options.over, Coded(self.world, parse(self.options.codec))

    def coded_sum(self, name: str) -> None:
        """Nothing is summed on its way, but all that arrives."""

    async def _moved(self, block: Block, t: int) -> Coroutine[Any, Any, Tensor]:
        size = self._said.size(block.numel, block.g.dtype)
        body = await self.compute("outer", partial(self._pack, block, t), 8.0 * block.nbytes, timing=size)
        return self._gather(block, Tag("outer", t, block.key), body)

    def _pack(self, block: Block, t: int) -> Payload:
        """What I say of this round; the rest stays in my memory."""
        options, state = self.options, block.mixing_state
        assert isinstance(options, Options)
        self._memories.begin(block, t)
        wanted = (self._memories.of(block, MEMORY) * options.decay).add_(state[diloco.ANCHOR] - block.x)
        body = self._said.pack(block, wanted, t)
        left = wanted.sub_(self._said.unpack(body, wanted))
        block.layout.clear_padding(self._memories.keep(block, MEMORY, left))
        return body

    async def _gather(self, block: Block, tag: Tag, body: Payload) -> Tensor:
        peers = block.owners.peers
        others = [peer for peer in peers if peer != self.world.me]
        messages, sends = await self.swap_straight(tag, others, peers, body)
        mean = partial(self._guarded, tag.step) if self.guard.on else self._mean
        add = partial(mean, block, peers, messages, body)
        found = await self.compute("outer", add, (len(peers) + 1.0) * block.nbytes, timing=block.g)
        await _all(sends)
        return found

    def _mean(self, block: Block, peers: Sequence[Peer], messages: Mapping[Peer, Message], body: Payload) -> Tensor:
        """In the order of peers, so that all have the same bits."""
        like = block.g
        shares = (
            self._said.unpack_from(messages[peer], like) if peer in messages else self._said.unpack(body, like)
            for peer in peers
        )
        return self._of(block, shares, len(peers))

    def _of(self, block: Block, shares: Iterable[Tensor], count: int) -> Tensor:
        total, senders = torch.zeros_like(block.g), torch.zeros_like(block.g) if self._over == "senders" else None
        for share in shares:
            total.add_(share)
            if senders is not None:
                senders.add_(share != 0)
        block.layout.clear_padding(total)
        return total.div_(count) if senders is None else total.div_(senders.clamp_(min=1))

    def _guarded(
        self, t: int, block: Block, peers: Sequence[Peer], messages: Mapping[Peer, Message], body: Payload
    ) -> Tensor:
        """The same, of those whose shares can be used."""
        like = block.g
        reads = {peer: partial(self._said.unpack_from, message, like) for peer, message in messages.items()}
        reads[self.world.me] = partial(self._said.unpack, body, like)
        weights = dict.fromkeys(peers, 1.0)
        if self._over == "senders" and not self.guard.robust:
            usable = self.guard.usable(t, reads, weights)
            return self._of(block, usable.values(), len(usable))
        mean = self.guard.mean(t, reads, weights, centre=self.last_mean(block))
        block.layout.clear_padding(mean)
        return mean


async def _all(sends: Sequence[Task[None]]) -> None:
    for send in sends:
        await send


def rhythm(options: Options) -> tuple[int, int]:
    return diloco.rhythm(options)


strategy = SparseLoCo
