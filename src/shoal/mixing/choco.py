"""CHOCO-SGD: gossip with any codec, on estimates of neighbours that are updated by compressed differences.

    x_i(t+1) = x_i(t) + gamma sum_j W_ij(t) (h_j - h_i) + d_i(t)         h_j: everybody's estimate of x_j(t)
    q_i      = C(x_i(t+1) - h_i),   h_i <- h_i + q_i at i and at all its neighbours

d_i(t) is the local optimizer's step for the gradient at x_i(t). The workers' mean follows the mean of their steps
exactly, whatever the codec loses, since both sides of a pair add the same with opposite signs. It converges for every
codec that shrinks a vector's error, if gamma is small enough for codec and topology. With gamma = 1 and codec "none"
it is `gossip`.

Source: Koloskova, Stich and Jaggi, "Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
Communication", ICML 2019; Koloskova, Lin, Stich and Jaggi, "Decentralized Deep Learning with Arbitrary Communication
Compression", ICLR 2020 (algorithm 1, where the message travels during the next gradient).
"""

from __future__ import annotations

from pydantic import Field
from torch import Tensor

from shoal.compress import parse
from shoal.core.state import Block
from shoal.mixing._base import chosen
from shoal.mixing._encoding import LARGE, FeedbackOptions
from shoal.mixing._estimates import Estimates
from shoal.mixing._protocol import Context

CAUTIOUS = 0.05


class Options(FeedbackOptions):
    gamma: float | None = Field(
        default=None,
        gt=0,
        le=1,
        examples=[0.1],
        description="How far a step goes from a worker's own parameters to its neighbours' (default: what the codec"
        " keeps of a vector, at least 0.05). Raise it if the workers drift apart; lower it if the consensus distance"
        " grows without end.",
    )

    def step_size(self) -> float:
        return self.gamma or max(CAUTIOUS, parse(self.codec).contraction(LARGE))


class Choco(Estimates):
    """Estimates begin at zero, as in the papers. See `shoal.mixing._estimates` for how a step goes."""

    label = "choco"
    exact_start = False
    hint = "lower mixing.gamma or optimizer.lr"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.gamma = chosen(context, Options).step_size()

    def base(self, block: Block, t: int) -> Tensor:
        return self.estimate(block, t).sub_(self.own(block)).mul_(self.gamma).add_(block.x)

    def tell(self, block: Block, t: int) -> Tensor:
        return block.x - self.own(block)


strategy = Choco
