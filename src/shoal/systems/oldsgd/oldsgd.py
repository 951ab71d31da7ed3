"""OLDSGD: local steps that overlap the gossip exchange of the parameters from the round's start.

    within a round of H steps    x_i <- x_i + d_i
    at its end                   x_i <- sum_j W_ij(r) s_j + (x_i - s_i),   s_i: x_i at the round's start, r: the round

A worker sends s_i, takes H local steps meanwhile, and then adds its own progress to the mix of its neighbours' starting
points. A round lasts max(H steps, one transfer). The workers' mean follows the mean of their steps exactly. A round's
last step starts from the mixed parameters, so weight decay acts on those, and H = 1 is `gossip`, bit for bit.

The paper's analysis is for SGD. With AdamW a small GPT needed about twice the steps of `local-sgd`, so planning warns
of other optimizers.

Source: Zhou and Pu, "Accelerating Decentralized Optimization via Overlapping Local Steps", 2026 (arXiv 2601.01493).
"""

from __future__ import annotations

from functools import partial

from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Peer
from shoal.mixing._averaging import Averaging
from shoal.mixing._base import options_of
from shoal.mixing._protocol import Context, Traits
from shoal.utils import registry

START = "oldsgd.start"


class Options(registry.Options):
    period: int = Field(
        default=4,
        ge=1,
        description="H, the steps per round, which overlap one exchange. Raise it if steps wait for the network; lower"
        " it if the consensus distance grows.",
    )


class OLDSGD(Averaging):
    """State per bucket: its parameters at the round's start, which are sent again after a resume."""

    traits = Traits(topology=True, assumes_sgd=True, lends=True, hides=True, vectors=1, reforms=True, forgets=True)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.period = options_of(context, Options).period

    async def begin(self, t: int) -> int:
        for block in self.blocks:
            if block.key not in self._flight:
                await self._launch(block, t // self.period, fresh=START not in block.mixing_state)
        return t

    async def update(self, block: Block, t: int) -> None:
        scale = await self.gate.scale(block, t)
        if (t + 1) % self.period:
            await self.step(block, scale=scale)
            return
        mixed = await self._flight.pop(block.key)
        await self.step(block, scale=scale, base=partial(_end_round, block, mixed), vectors=3)
        await self._launch(block, (t + 1) // self.period, fresh=True)

    def merged(self, done: int, peer: Peer) -> int:
        """A round's progress is sent during the next round."""
        return max(0, self.reached(done // self.period, peer) - 1) * self.period

    async def _launch(self, block: Block, r: int, *, fresh: bool) -> None:
        """Send the starting parameters of round `r`; if `fresh`, record them first."""
        touched = 2.0 * block.nbytes if fresh else 0.0
        start = await self.compute("copy", partial(_start, block, fresh), touched, timing=block.x)
        mix = self.mix(block, r * self.period, self.row(block.owners, r), start)
        self._flight[block.key] = self.world.spawn(mix, "mix")


def _start(block: Block, fresh: bool) -> Tensor:
    if fresh:
        block.mixing_state[START] = block.x.clone()
    return block.mixing_state[START]


def _end_round(block: Block, mixed: Tensor) -> Tensor:
    return mixed.add_(block.x - block.mixing_state[START])


def rhythm(options: Options) -> tuple[int, int]:
    return options.period, options.period


kind = "mixing"
strategy = OLDSGD
