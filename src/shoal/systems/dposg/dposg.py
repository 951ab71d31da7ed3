"""DPOSG: optimistic steps with several gossip rounds each, for two-player games such as GANs.

    Z(k) = X(k-1) W^r + D(k-1),    X(k) = X(k-1) W^r + D(k)

D(k) is the local optimizer's step for the gradient at Z(k): -lr G(Z(k)) for SGD. The model holds Z, which repeats the
last step in advance; this keeps the players from spiralling outwards. Each step computes one gradient, and

    X(k) = (Z(k) - D(k-1)) + D(k),    Z(k+1) = X(k) W^r + D(k)

so D is the only extra state. A single worker computes Z + 2 D(k) - D(k-1), which with Adam is optimistic Adam. The r
rounds of W^r take r times the traffic, and do not overlap computation.

A job has one loss, so the players' losses are added, each with the other's parameters frozen. For a model with a
``generator`` and a ``critic``, set ``model.loss = "shoal.models.games:adversarial"``; for other games, use
`shoal.models.games.frozen`. It has been tested only on a small GAN and a bilinear game.

Sources: Liu et al., "A Decentralized Parallel Algorithm for Training Generative Adversarial Nets", NeurIPS 2020;
Daskalakis et al., "Training GANs with Optimism", ICLR 2018.
"""

from __future__ import annotations

from functools import partial

import torch
from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Tag
from shoal.mixing._averaging import Averaging
from shoal.mixing._base import options_of
from shoal.mixing._protocol import Context, Traits
from shoal.utils import registry

ADVANCE = "dposg.advance"


class Options(registry.Options):
    rounds: int = Field(
        default=1,
        ge=1,
        description="r, the gossip rounds per step. Raise it if workers drift apart; each round sends the whole model.",
    )


class DPOSG(Averaging):
    """State per bucket: the step D taken in advance. It cannot be the optimizer's state, because it is removed before
    averaging and added back afterwards."""

    traits = Traits(topology=True, lends=True, vectors=1)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.rounds = options_of(context, Options).rounds

    async def update(self, block: Block, t: int) -> None:
        scale = await self.gate.scale(block, t)
        before = partial(self._before, block)
        then = partial(self._moved, block)
        mixed = await self.step(block, scale=scale, base=before, then=then, vectors=6, timing=block.x)
        for k in range(self.rounds):
            row = self.row(block.owners, t * self.rounds + k)
            if not row.alone:
                mixed = await self.exchange(block, Tag("mix", t, (*block.key, k)), row, mixed)
        await self.compute("place", partial(self._advance, block, mixed), 4.0 * block.nbytes)

    def _before(self, block: Block) -> Tensor:
        """Z - D, stored in D's buffer until the step is done."""
        advance = block.mixing_state.setdefault(ADVANCE, torch.zeros_like(block.x))
        return torch.sub(block.x, advance, out=advance)

    def _moved(self, block: Block) -> Tensor:
        """Store the new D and return X, in float32 for 16-bit parameters."""
        advance = block.mixing_state[ADVANCE]
        torch.sub(block.x, advance, out=advance)
        return block.x.to(block.g.dtype)

    def _advance(self, block: Block, mixed: Tensor) -> None:
        """Set the parameters to Z = `mixed` + D."""
        block.step(mixed + block.mixing_state[ADVANCE], 0.0)


kind = "mixing"
strategy = DPOSG
