"""Gossip with heavy-ball momentum that neighbours share by a chosen part (DMSGD).

    x_i(t+1) = sum_j W_ij x_j(t) + d_i(t) + beta [ omega sum_j W_ij v_j(t) + (1 - omega) v_i(t) ]
    v_i(t)   = x_i(t) - x_i(t-1)

d_i(t) = -lr g_i(t), the gradient at x_i(t): the optimizer is SGD without a momentum of its own. omega = 0 keeps the
momentum local, omega = 1 averages it with the parameters. As W is the same for both, a worker sends the one vector
x + beta omega v, so shared momentum costs no traffic. It travels while the gradient is computed, as in `gossip`, which
it is with beta = 0. The workers' mean follows SGD with heavy-ball momentum, whatever omega.

W must not change from step to step. What a changing W moves is taken for momentum, and distances may then grow without
end: on the one-peer exponential graph of 8, with beta = 0.9 and omega = 1, by 1.2 a step without any gradient.

Source: Balu, Jiang, Tan, Hegde, Lee and Sarkar, "Decentralized Deep Learning using Momentum-Accelerated Consensus",
ICASSP 2021.
"""

from __future__ import annotations

from functools import partial

from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.mixing._averaging import Averaging
from shoal.mixing._base import chosen
from shoal.mixing._protocol import Context, Traits
from shoal.utils import registry

BEFORE = "dmsgd.before"


class Options(registry.Options):
    momentum: float = Field(
        default=0.9,
        ge=0,
        lt=1,
        description="beta: how much of the last step is done again. Lower it if the loss jumps.",
    )
    shared: float = Field(
        default=1.0,
        ge=0,
        le=1,
        description="omega: the share of the momentum that is averaged with neighbours. Lower it if links lose much and"
        " neighbours are far from each other.",
    )


class DMSGD(Averaging):
    """State per block: the parameters before the last step."""

    traits = Traits(
        topology=True, directed_ok=True, constant_weights=True, plain_sgd=True, lends=True, hides=True, vectors=1
    )

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.options = chosen(context, Options)

    async def begin(self, t: int) -> int:
        for block in self.blocks:
            if block.key not in self._flight:
                await self._launch(block, t)
        return t

    async def update(self, block: Block, t: int) -> None:
        scale = await self.gate.scale(block, t)
        mixed = await self._flight.pop(block.key)
        await self.step(block, scale=scale, base=partial(self._base, block, mixed), vectors=4)
        await self._launch(block, t + 1)

    async def _launch(self, block: Block, t: int) -> None:
        """The mix of what step `t` begins with."""
        told = await self.compute("mix", partial(self._told, block), 4.0 * block.nbytes, timing=block.x)
        self._flight[block.key] = self.world.spawn(self.mix(block, t, self.row(block.owners, t), told), "mix")

    def _told(self, block: Block) -> Tensor:
        """``x + beta omega v``; before the first step v is zero."""
        before = block.mixing_state.setdefault(BEFORE, block.x.clone())
        return (block.x - before).mul_(self.options.momentum * self.options.shared).add_(block.x)

    def _base(self, block: Block, mixed: Tensor) -> Tensor:
        before = block.mixing_state[BEFORE]
        own = self.options.momentum * (1 - self.options.shared)
        base = (block.x - before).mul_(own).add_(mixed) if own else mixed
        before.copy_(block.x)
        return base


strategy = DMSGD
