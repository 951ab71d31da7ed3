"""Workers train alone for a period of steps and then average their parameters (local SGD).

    t + 1 not a multiple of H    x_i(t+1) = x_i(t) + d_i(t)
    t + 1 = H (r + 1)            x_i(t+1) = sum_j W_ij(r) (x_j(t) + d_j(t))

W(r) = J, the mean over all, unless there is a topology: then it is local decentralised SGD, and round r uses W(r). With
H = 1 it is `gossip` in the order adapt-then-combine. Traffic is that of one averaging per H steps.

Only parameters are averaged. What the local optimizer keeps (momentum, Adam's moments, step counts) stays with each
worker, or begins anew after every averaging: it then holds nothing of parameters that nobody has any more, at the price
of a warm-up in every round. Adam's moments need a period that is long beside 1 / (1 - beta2) for that.

In a codec C workers do not send parameters but what they moved since they met at theta, with what was left out before:

    x_i(t+1) = theta <- theta + mean_j C(x_j(t) + d_j(t) - theta + e_j)

and the sum is encoded once more on its way back (`shoal.mixing._two_hops`). That takes a theta that all share, so it
is for averages of all with all.

Sources: Stich, "Local SGD Converges Fast and Communicates Little", ICLR 2019; Koloskova et al., "A Unified Theory of
Decentralized SGD with Changing Topology and Local Updates", ICML 2020; Wang et al., "SlowMo", ICLR 2020 (what to do
with the optimizer's state).
"""

from __future__ import annotations

from functools import partial
from typing import Literal

from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Peer, Tag
from shoal.mixing._averaging import Averaging
from shoal.mixing._base import chosen
from shoal.mixing._encoding import FeedbackOptions
from shoal.mixing._guard import GuardOptions
from shoal.mixing._protocol import Context, Traits

THETA = "local-sgd.theta"


class Options(GuardOptions, FeedbackOptions):
    period: int = Field(
        default=8,
        ge=1,
        description="Local steps between two averagings. Raise it if workers wait for the network; lower it if the"
        " consensus distance grows or the loss suffers.",
    )
    state: Literal["keep", "reset"] = Field(
        default="keep",
        description='What becomes of the local optimizer\'s state at an averaging: "keep" leaves it with its worker,'
        ' "reset" starts it anew. Write "reset" if the loss jumps after averagings.',
    )

    @property
    def not_in_a_loop(self) -> dict[str, str]:
        """Option → why a training loop of one's own cannot have its value."""
        return {"state": "the optimizer's state is the loop's own"} if self.state == "reset" else {}


class LocalSGD(Averaging):
    """The averaging of a block begins with its update in the last step of a round. Between rounds nothing travels.

    State per block, in a codec only: theta, and what was left out.

    Raises:
        UserError: there are a topology and a codec.
    """

    traits = Traits(topology_optional=True, directed_ok=True, lends=True, reforms=True, common=(THETA,))

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = chosen(context, Options)
        self.period, self.reset = options.period, options.state == "reset"
        self._opened = False
        self._coded = self.coded_sum(options.codec)

    async def begin(self, t: int) -> int | None:
        if self._coded is not None and not self._opened:
            self._opened = True
            for block in self.blocks:
                if THETA not in block.mixing_state:  # else the run goes on within a round
                    await self.compute("copy", partial(_remember, block), 2.0 * block.nbytes)
        return t

    async def update(self, block: Block, t: int) -> None:
        await self.step(block, scale=await self.gate.scale(block, t))
        if (t + 1) % self.period:
            return
        await self.agree(block, t)
        if self.reset:
            await self.compute("reset", block.forget, 0.0)

    def merged(self, done: int, peer: Peer) -> int:
        return done // self.period * self.period

    def awaited(self, t: int) -> int:
        return t + (-t - 1) % self.period

    async def agree(self, block: Block, t: int) -> None:
        """The averaging of the round whose last step is `t`."""
        row = self.row(block.owners, t // self.period)
        if row.alone:
            return
        if self._coded is None:
            await self.place(block, await self.mix(block, t, row))
            return
        touched = 3.0 * block.nbytes
        moved = await self.compute("mix", lambda: block.x - block.mixing_state[THETA], touched, timing=block.g)
        mean = await self.average(block, block.owners.peers, Tag("mix", t, block.key), moved, coded=self._coded)
        await self.compute("mix", partial(_meet, block, mean), touched)


def _remember(block: Block) -> None:
    block.mixing_state[THETA] = block.x.to(block.g.dtype, copy=True)


def _meet(block: Block, mean: Tensor) -> None:
    block.step(block.mixing_state[THETA].add_(mean), 0.0)
    block.met += 1


def rhythm(options: Options) -> tuple[int, int]:
    return 0, options.period


strategy = LocalSGD
