"""DMSGD: gossip with heavy-ball momentum that is partly averaged between neighbours.

    x_i(t+1) = sum_j W_ij x_j(t) + d_i(t) + beta [ omega sum_j W_ij v_j(t) + (1 - omega) v_i(t) ]
    v_i(t)   = x_i(t) - x_i(t-1)

d_i(t) = -lr g_i(t), so the job's optimizer must be `sgd` without momentum. A worker sends the single vector
x + beta omega v while it computes its gradient, so shared momentum costs no traffic. The workers' mean follows
heavy-ball SGD for any omega; with beta = 0 it is `gossip`. The paper's Nesterov variant is not implemented.

Time-varying topologies are refused, because their changes act as momentum and can diverge: on `one-peer-exponential`
with 8 workers and the default options, distances grow 1.2 times per step without any gradient. So are fixed ones on
which they grow: with omega = 1, those whose W has an eigenvalue below -1 / (1 + 2 beta).

Source: Balu et al., "Decentralized Deep Learning using Momentum-Accelerated Consensus", ICASSP 2021.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.mixing._averaging import Averaging
from shoal.mixing._base import options_of
from shoal.mixing._protocol import Context, HeavyBall, Traits
from shoal.utils import registry

BEFORE = "dmsgd.before"


class Options(registry.Options):
    momentum: float = Field(
        default=0.9,
        ge=0,
        lt=1,
        description="beta, the momentum factor. Lower it if the loss jumps.",
    )
    shared: float = Field(
        default=1.0,
        ge=0,
        le=1,
        description="omega, the share of the momentum that is averaged with neighbours; 0 keeps it local. Lower it if"
        " links are lossy and neighbours are far apart.",
    )


class DMSGD(Averaging):
    """State per bucket: the parameters before the last step."""

    traits = Traits(topology=True, constant_weights=True, plain_sgd=True, lends=True, hides=True, vectors=1)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.options = options_of(context, Options)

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
        """Start the exchange for step `t`."""
        outgoing = await self.compute("mix", partial(self._outgoing, block), 4.0 * block.nbytes, timing=block.x)
        self._flight[block.key] = self.world.spawn(self.mix(block, t, self.row(block.owners, t), outgoing), "mix")

    def _outgoing(self, block: Block) -> Tensor:
        """``x + beta omega v``; before the first step v is zero."""
        before = block.mixing_state.setdefault(BEFORE, block.x.clone())
        return (block.x - before).mul_(self.options.momentum * self.options.shared).add_(block.x)

    def _base(self, block: Block, mixed: Tensor) -> Tensor:
        before = block.mixing_state[BEFORE]
        own = self.options.momentum * (1 - self.options.shared)
        base = (block.x - before).mul_(own).add_(mixed) if own else mixed
        before.copy_(block.x)
        return base


def traits(options: Options | None) -> Traits:
    options = options or Options()
    return replace(DMSGD.traits, heavy_ball=HeavyBall(options.momentum, options.shared))


kind = "mixing"
strategy = DMSGD
