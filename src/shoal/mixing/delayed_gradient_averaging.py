"""All-reduce that nobody waits for: a step ahead with one's own gradient, put right when the mean has arrived.

    y(t+1)   = y(t) + local step with the mean gradient of step t       agreed on, the same for all workers
    x_i(t+1) = y(t) + local step with worker i's own gradient of t      what its next pass reads

The sum of step t travels while step t + 1 is computed, at x_i(t+1); then y(t+1) is known and x_i(t+1) forgotten. So a
gradient is taken about where all-reduce would take it, and not at parameters that are a step old as in `pipe-sgd`,
which does not bear the usual learning rates. What is left of the delay is the noise of one's own gradient.

With SGD it is the paper's rule, ``x_i <- x_i - lr (g_i(t) - g_i(t-1) + mean g(t-1))``. With any other optimizer the
step ahead leaves its state as it was. Workers with the same samples do what one process does.

This can be had for a part of the model alone. What all-reduce waits for is the sums of those gradients that are there
last, the first layers'. With ``late = 0.2`` this fifth of the parameters comes late; the rest is plain all-reduce, and
arrives while the last fifth is computed. With ``late = "auto"`` the planner finds the share (`shoal.planners._late`).

Sums go through the owners of chunks, in two hops, since a ring of far machines would outlast a step.

Source: Zhu, Lin, Lu, Lin and Han, "Delayed Gradient Averaging: Tolerate the Communication Latency for Federated
Learning", NeurIPS 2021 (here with an average in every step, one step late; for optimizers other than SGD the rule is
ours).
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Literal

import torch
from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Key, Tag
from shoal.mixing._base import chosen
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._two_hops import ordered_sum
from shoal.mixing.all_reduce import AllReduce
from shoal.mixing.all_reduce import Options as CodedOptions
from shoal.mixing.pipe_sgd import PipeSGD
from shoal.utils.finite import finite

AGREED, RATE = "delayed.agreed", "delayed.rate"
"""y [numel], and the learning rate of the step ahead, with which it is done again."""


class Options(CodedOptions):
    late: Annotated[float, Field(ge=0, le=1)] | Literal["auto"] = Field(
        default=1.0,
        description="The share of a device's parameters whose mean gradients may come a step late: the first layers',"
        " in whole buckets. Lower it if the loss suffers; steps then wait for the sums of the others."
        ' "auto": as much as the links of the cluster file ask for.',
    )


class DelayedGradientAveraging(PipeSGD):
    """State per late block: y, and the mean gradient that has arrived but was not used yet."""

    traits = Traits(gradients=True, vectors=4)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        late = chosen(context, Options).late
        late = 1.0 if late == "auto" else late  # there was no plan
        self._all_late = late == 1.0  # on every device of a pipeline, too, whose gate decides for all of them
        self._late: set[Key] = set()
        wanted = late * sum(block.numel for block in self.blocks)
        for block in reversed(self.blocks):  # they are in the order in which their gradients are there
            if wanted > 0:
                self._late.add(block.key)
            wanted -= block.numel

    async def update(self, block: Block, t: int) -> None:
        if block.key not in self._late:
            await AllReduce.update(self, block, t)
            return
        if block.key in self._flight:
            await self._flight.pop(block.key)
        nothing = (block.wire, block.wire)
        mine, own = await self.compute("turn", partial(self._take, block), 6.0 * block.wire_nbytes, timing=nothing)
        if self._all_late:
            self._flight[block.key] = self.world.spawn(self._agree(block, mine, t), "reduce")
        scale = await self.gate.scale(block, t)
        if not self._all_late:  # the links were left to those who are waited for
            self._flight[block.key] = self.world.spawn(self._agree(block, mine, t), "reduce")
        await self.compute("update", partial(_move, block, own, scale), 2.0 * block.update_bytes + 8.0 * block.nbytes)

    async def reduce(self, block: Block, wire: Tensor, t: int) -> None:
        if self._sum is None:
            await ordered_sum(self.world, wire, sorted(block.owners.peers), Tag("reduce", t, block.key))
        else:
            await super().reduce(block, wire, t)

    def _take(self, block: Block) -> tuple[Tensor, Tensor]:
        """My gradient and what is summed beside it, to be summed and to step ahead with. The last mean is in its place,
        for the gate. Before there is one, my own gradient is, unless the gate decides about blocks that all step alike.
        """
        mine = self._turn(block)
        own = mine.clone()
        if self._all_late and AGREED not in block.mixing_state:
            block.wire.copy_(own)
            block.own_sum = self._own_sums[block.key]
        return mine, own


def _move(block: Block, own: Tensor, scale: float) -> None:
    """From x(t) to y(t), and a step ahead."""
    state, rate = block.mixing_state, block.lr
    with torch.no_grad():
        if AGREED in state:
            block.lr = float(state[RATE])
            block.step(state[AGREED], scale)
            block.lr = rate
            state[AGREED].copy_(block.x)
        else:
            state[AGREED] = block.x.clone()
        state[RATE] = torch.tensor(rate, dtype=torch.float64)
        block.wire.copy_(own)
        block.try_step(scale if finite(own) else 0.0)


strategy = DelayedGradientAveraging
