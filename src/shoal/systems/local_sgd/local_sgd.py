"""Local SGD: workers take several steps independently and then average their parameters.

    t + 1 not a multiple of H    x_i(t+1) = x_i(t) + d_i(t)
    t + 1 = H (r + 1)            x_i(t+1) = sum_j W_ij(r) (x_j(t) + d_j(t))

W(r) is the global mean, unless there is a topology; with one and H = 1 this is adapt-then-combine `gossip`.

Optimizer state is never averaged. Resetting it at each average discards state that belongs to the old parameters, but
costs a warm-up in every round; for Adam the period should then be much longer than 1 / (1 - beta2).

With a codec C, workers send their change since the last average theta, with error feedback in both directions:

    x_i(t+1) = theta <- theta + mean_j C(x_j(t) + d_j(t) - theta + e_j)

This takes two more vectors of memory and needs a shared theta, so it cannot be combined with a topology.

Sources: Stich, "Local SGD Converges Fast and Communicates Little", ICLR 2019; Koloskova et al., "A Unified Theory of
Decentralized SGD with Changing Topology and Local Updates", ICML 2020; Wang et al., "SlowMo", ICLR 2020 (what to do
with the optimizer's state).
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Literal

from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Peer, Tag
from shoal.mixing._averaging import Averaging
from shoal.mixing._base import options_of
from shoal.mixing._encoding import FeedbackOptions
from shoal.mixing._guard import GuardOptions
from shoal.mixing._protocol import Context, Traits

THETA = "local-sgd.theta"


class Options(GuardOptions, FeedbackOptions):
    period: int = Field(
        default=8,
        ge=1,
        description="H, the local steps between averages. Raise it if workers wait for the network; lower it if the"
        " consensus distance grows or the loss suffers.",
    )
    state: Literal["keep", "reset"] = Field(
        default="keep",
        description='Whether to "keep" or "reset" the local optimizer\'s state at each average. Use "reset" if the loss'
        " jumps after averages.",
    )

    @property
    def not_in_a_loop(self) -> dict[str, str]:
        """Option → why the wrapper cannot support its value."""
        return {"state": "the optimizer's state belongs to the training loop"} if self.state == "reset" else {}


class LocalSGD(Averaging):
    """A bucket is averaged after its update in a round's last step. State per bucket, with a codec only: theta and the
    residuals.

    Raises:
        UserError: a topology is combined with a codec.
    """

    traits = Traits(topology_optional=True, lends=True, reforms=True, common=(THETA,))

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        self.period = options.period
        self.reset = options.state == "reset"
        self._opened = False
        self._coded = self.coded_sum(options.codec)

    async def begin(self, t: int) -> int | None:
        if self._coded is not None and not self._opened:
            self._opened = True
            for block in self.blocks:
                if THETA not in block.mixing_state:  # otherwise the run resumes within a round
                    await self.compute("copy", partial(_init_theta, block), 2.0 * block.nbytes)
        return t

    async def update(self, block: Block, t: int) -> None:
        await self.step(block, scale=await self.gate.scale(block, t))
        if (t + 1) % self.period:
            return
        await self.agree(block, t)
        if self.reset:
            await self.compute("reset", block.reset_optimizer, 0.0)

    def merged(self, done: int, peer: Peer) -> int:
        return self.reached(done // self.period, peer) * self.period

    def awaited(self, t: int) -> int:
        return t + (-t - 1) % self.period

    async def agree(self, block: Block, t: int) -> None:
        """Average `block` at the end of the round whose last step is `t`."""
        row = self.row(block.owners, t // self.period)
        if self._coded is None or row.alone:
            if not row.alone:
                await self.place(block, await self.mix(block, t, row))
            elif self._coded is not None:
                await self.compute("copy", partial(_init_theta, block), 2.0 * block.nbytes)
            block.shared_version += 1  # a member that returns with an earlier version takes these parameters
            return
        touched = 3.0 * block.nbytes
        moved = await self.compute("mix", lambda: block.x - block.mixing_state[THETA], touched, timing=block.g)
        mean = await self.average(block, block.owners.peers, Tag("mix", t, block.key), moved, coded=self._coded)
        await self.compute("mix", partial(_apply_mean, block, mean), touched)


def _init_theta(block: Block) -> None:
    block.mixing_state[THETA] = block.x.to(block.g.dtype, copy=True)


def _apply_mean(block: Block, mean: Tensor) -> None:
    block.step(block.mixing_state[THETA].add_(mean), 0.0)
    block.shared_version += 1


def rhythm(options: Options) -> tuple[int, int]:
    return 0, options.period


def traits(options: Options | None) -> Traits:
    return replace(LocalSGD.traits, global_codec=options is not None and options.codec != "none")


kind = "mixing"
strategy = LocalSGD
