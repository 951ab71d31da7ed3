"""Stochastic gradient push: gossip on directed graphs, debiased by a push-sum weight.

    u_i      = x_i(t) + d_i(t)                 d_i: the local optimizer's step for the gradient at z_i(t)
    x_i(t+1) = sum_j P_ij(t) u_j,   w_i(t+1) = sum_j P_ij(t) w_j(t),   z_i(t+1) = x_i(t+1) / w_i(t+1)

Only the columns of P(t) must sum to 1, so each worker chooses how to split what it sends; over a period, every worker
needs a path to every other. The sums of x and of w over workers are preserved, and z converges to the mean. Gradients
and evaluation use z; weight decay acts on x. With a doubly stochastic P every w stays 1, and this is adapt-then-combine
`gossip` up to rounding. The paper's overlapped variant is not implemented.

Sources: Assran et al., "Stochastic Gradient Push for Distributed Deep Learning", ICML 2019 (algorithm 1); Kempe, Dobra
and Gehrke, "Gossip-based computation of aggregate information", FOCS 2003 (push-sum).
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.mixing._averaging import Averaging
from shoal.mixing._protocol import Traits

WEIGHT = "sgp.weight"


class StochasticGradientPush(Averaging):
    """`block.x` holds z; x = w z exists only during an update. State per bucket: the weight w, initially 1, which is
    sent after the parameters in the same message.
    """

    traits = Traits(topology=True, push_sum=True, lends=True)

    async def update(self, block: Block, t: int) -> None:
        scale = await self.gate.scale(block, t)
        row = self.row(block.owners, t)
        if row.alone and list(row.takes.values()) == [1.0]:
            await self.step(block, scale=scale)
            return
        pushed = block.x.new_empty(block.numel + 1, device="meta", dtype=block.g.dtype)
        base = partial(_weighted, block)
        then = partial(_pushed, block)
        pushed = await self.step(block, scale=scale, base=base, then=then, vectors=2, timing=pushed)
        mixed = await self.mix(block, t, row, pushed)
        await self.compute("place", partial(_place, block, mixed), 2.0 * block.nbytes)


def _weighted(block: Block) -> Tensor:
    """x = w z, which the local step starts from."""
    weight = block.mixing_state.get(WEIGHT)
    if weight is None:
        weight = block.mixing_state[WEIGHT] = torch.ones((), dtype=block.g.dtype, device=block.g.device)
    return block.x * weight


def _pushed(block: Block) -> Tensor:
    """The message: u followed by w, [numel + 1]."""
    weight = block.mixing_state[WEIGHT]
    return torch.cat((block.x.to(weight.dtype), weight.reshape(1)))


def _place(block: Block, mixed: Tensor) -> None:
    """Store w and z = x / w from the mixed message, [numel + 1]."""
    weight = block.mixing_state[WEIGHT] = mixed[-1].clone()
    block.step(mixed[:-1] / weight, 0.0)


kind = "mixing"
strategy = StochasticGradientPush
