"""All-reduce overlapped with the next step: workers step ahead on their own gradient, and correct it afterwards.

    y(t+1)   = y(t) + local step with the mean gradient of step t       equal on all workers
    x_i(t+1) = y(t) + local step with worker i's own gradient of t      used by its next pass

The sum of step t is sent, in two hops, while step t + 1 is computed at x_i(t+1). Gradients are thus taken near where
all-reduce would take them, unlike in `pipe-sgd`, and the usual learning rate or half of it works; large rates hurt. The
remaining error is the noise of a worker's own gradient, so give each worker many samples. With SGD this is the paper's
rule, ``x_i <- x_i - lr (g_i(t) - g_i(t-1) + mean g(t-1))``; with other optimizers the step ahead leaves their state
unchanged. It costs two optimizer steps per step and four vectors of memory. Clipping uses the delayed mean's norm.

With `late` below 1 only the first layers, whose gradients finish last, are delayed, and the rest use plain all-reduce.
The links must then carry most sums during the backward pass: set a `codec`, and a `bucket` much smaller than the model.

Source: Zhu et al., "Delayed Gradient Averaging: Tolerate the Communication Latency for Federated Learning", NeurIPS
2021 (here averaging every step, one step late; the rule for optimizers other than SGD is Shoal's).
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Literal

import torch
from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Key, Tag
from shoal.mixing._base import options_of
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._two_hops import ordered_sum
from shoal.mixing.all_reduce import AllReduce
from shoal.mixing.all_reduce import Options as CodedOptions
from shoal.systems.pipe_sgd.pipe_sgd import PipeSGD
from shoal.tensors.finite import finite

AGREED = "delayed.agreed"
RATE = "delayed.rate"
"""State keys: y [numel], and the learning rate of the step ahead, which is reused when that step is redone."""


class Options(CodedOptions):
    late: Annotated[float, Field(ge=0, le=1)] | Literal["auto"] = Field(
        default=1.0,
        description="Share of a device's parameters, from the first layer on and in whole buckets, whose mean gradients"
        " are applied one step late. Lower it if the loss suffers; steps then wait for the other sums."
        ' "auto" chooses as `far-all-reduce` does.',
    )


class DelayedGradientAveraging(PipeSGD):
    """State per delayed bucket: y, and the mean gradient that has arrived but has not been applied."""

    traits = Traits(gradients=True, vectors=4)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        late = options_of(context, Options).late
        late = 1.0 if late == "auto" else late  # there was no plan
        self._all_late = late == 1.0  # the same on all stages of a pipeline, which share one gate
        self._late: set[Key] = set()
        wanted = late * sum(block.numel for block in self.blocks)
        for block in reversed(self.blocks):  # buckets are in the order in which their gradients complete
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
        mine, own = await self.compute(
            "turn", partial(self._take_gradient, block), 6.0 * block.wire_nbytes, timing=nothing
        )
        if self._all_late:
            self._flight[block.key] = self.world.spawn(self._reduce_and_store(block, mine, t), "reduce")
        scale = await self.gate.scale(block, t)
        if not self._all_late:  # sent only now, so that the undelayed sums had the links to themselves
            self._flight[block.key] = self.world.spawn(self._reduce_and_store(block, mine, t), "reduce")
        await self.compute(
            "update", partial(_correct_and_step_ahead, block, own, scale), 2.0 * block.update_bytes + 8.0 * block.nbytes
        )

    async def reduce(self, block: Block, wire: Tensor, t: int) -> None:
        if self._coded_sum is None:
            await ordered_sum(self.world, wire, sorted(block.owners.peers), Tag("reduce", t, block.key))
        else:
            await super().reduce(block, wire, t)

    def _take_gradient(self, block: Block) -> tuple[Tensor, Tensor]:
        """Two copies of the local `wire`, to sum and to step ahead with. The last mean takes its place for the gate.

        Before the first mean the local gradient does, unless undelayed buckets need the gate to agree on all workers.
        """
        mine = self._swap_gradient(block)
        own = mine.clone()
        if self._all_late and AGREED not in block.mixing_state:
            block.wire.copy_(own)
            block.own_sum = self._own_sums[block.key]
        return mine, own


def _correct_and_step_ahead(block: Block, own: Tensor, scale: float) -> None:
    """Redo the last step with the mean gradient to get y(t), then step ahead with `own`."""
    state = block.mixing_state
    rate = block.lr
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


kind = "mixing"
strategy = DelayedGradientAveraging
