"""CHOCO-SGD: gossip with strong compression, on estimates of the neighbours that are updated by differences.

    x_i(t+1) = x_i(t) + gamma sum_j W_ij(t) (h_j - h_i) + d_i(t)         h_j: the shared estimate of x_j(t)
    q_i      = C(x_i(t+1) - h_i),   h_i <- h_i + q_i at i and at all its neighbours

Compression never changes the workers' mean. It converges with any codec that shrinks the error (so not unbiased
`random-k`) if gamma is small enough; with gamma = 1 and no codec it is `gossip`. Messages overlap the next step.

A worker keeps an estimate of itself and of each peer that is its neighbour at any step of the period, and sends to all
of these at every step: two on `ring`, log2 n on `one-peer-exponential`. With a constant W their sum is kept instead.

Sources: Koloskova, Stich and Jaggi, "Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
Communication", ICML 2019; Koloskova et al., "Decentralized Deep Learning with Arbitrary Communication Compression",
ICLR 2020 (algorithm 1).
"""

from __future__ import annotations

from pydantic import Field
from torch import Tensor

from shoal.compress import parse
from shoal.core.state import Block
from shoal.mixing._base import options_of
from shoal.mixing._encoding import LARGE, FeedbackOptions
from shoal.mixing._protocol import Context
from shoal.systems.shared.estimates import Estimates

LEAST_GAMMA = 0.05


class Options(FeedbackOptions):
    gamma: float | None = Field(
        default=None,
        gt=0,
        le=1,
        examples=[0.1],
        description="Consensus step size (default: the codec's worst-case contraction, at least 0.05, which is cautious"
        " for sparse and sign codecs). Raise it if workers drift apart; lower it if the consensus distance diverges.",
    )

    def step_size(self) -> float:
        return self.gamma or max(LEAST_GAMMA, parse(self.codec).contraction(LARGE))


class Choco(Estimates):
    """Estimates start at zero, as in the papers."""

    label = "choco"
    exact_start = False
    hint = "lower mixing.gamma or optimizer.lr"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.gamma = options_of(context, Options).step_size()

    def base(self, block: Block, t: int) -> Tensor:
        return self.estimate(block, t).sub_(self.own(block)).mul_(self.gamma).add_(block.x)


kind = "mixing"
strategy = Choco
