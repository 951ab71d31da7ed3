"""Optimistic steps for games between two players, with several rounds of gossip per step (DPOSG).

    Z(k) = X(k-1) W^r + D(k-1),    X(k) = X(k-1) W^r + D(k)

D(k) is the local optimizer's step for the gradient at Z(k): -lr G(Z(k)) for SGD. The parameters, which passes read, are
Z: the last step once more in advance, which is what keeps players who chase each other from spiralling outwards. Every
step computes one gradient, and

    X(k) = (Z(k) - D(k-1)) + D(k),    Z(k+1) = X(k) W^r + D(k)

so all that is kept of a block is D. Alone, a worker does Z + 2 D(k) - D(k-1), which with Adam is optimistic Adam. W^r
are r rounds of a topology, one after the other: distances shrink by its factor to the power of r per step, at r times
the traffic, which nothing hides.

Both players' losses come from one forward pass: see `shoal.models.games`.

Sources: Liu et al., "A Decentralized Parallel Algorithm for Training Generative Adversarial Nets", NeurIPS 2020;
Daskalakis, Ilyas, Syrgkanis and Zeng, "Training GANs with Optimism", ICLR 2018.
"""

from __future__ import annotations

from functools import partial

import torch
from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Tag
from shoal.mixing._averaging import Averaging
from shoal.mixing._base import chosen
from shoal.mixing._protocol import Context, Traits
from shoal.utils import registry

ADVANCE = "dposg.advance"


class Options(registry.Options):
    rounds: int = Field(
        default=1,
        ge=1,
        description="Rounds of gossip in every step. Raise it if workers drift apart; each costs a step's traffic.",
    )


class DPOSG(Averaging):
    """State per block: the local step that the parameters are in advance. No optimizer could keep it: it must be taken
    back before the average, and added after it."""

    traits = Traits(topology=True, directed_ok=True, lends=True, vectors=1)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.rounds = chosen(context, Options).rounds

    async def update(self, block: Block, t: int) -> None:
        scale = await self.gate.scale(block, t)
        before, then = partial(self._before, block), partial(self._moved, block)
        mixed = await self.step(block, scale=scale, base=before, then=then, vectors=6, timing=block.x)
        for k in range(self.rounds):
            row = self.row(block.owners, t * self.rounds + k)
            if not row.alone:
                mixed = await self.exchange(block, Tag("mix", t, (*block.key, k)), row, mixed)
        await self.compute("place", partial(self._advance, block, mixed), 4.0 * block.nbytes)

    def _before(self, block: Block) -> Tensor:
        """Z without the advance; it is in the advance's place until the step is done."""
        advance = block.mixing_state.setdefault(ADVANCE, torch.zeros_like(block.x))
        return torch.sub(block.x, advance, out=advance)

    def _moved(self, block: Block) -> Tensor:
        """The parameters are X now, which is returned in what rounds travel in: float32 where they have 16 bits."""
        advance = block.mixing_state[ADVANCE]
        torch.sub(block.x, advance, out=advance)
        return block.x.to(block.g.dtype)

    def _advance(self, block: Block, mixed: Tensor) -> None:
        """They become Z."""
        block.step(mixed + block.mixing_state[ADVANCE], 0.0)


strategy = DPOSG
