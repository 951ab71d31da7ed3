"""ECD-PSGD: gossip on estimates that hear of an extrapolation, so that the codec's errors average out over time.

    x_i(t+1) = sum_j W_ij(t) h_j + d_i(t)                                  h_j: everybody's estimate of x_j(t)
    z_i      = (1 - s/2) x_i(t) + (s/2) x_i(t+1),                          s = t + 1
    h_i     <- (1 - 2/s) h_i + (2/s) C(z_i), at i and at all its neighbours

d_i(t) is the local optimizer's step for the gradient at x_i(t). With codec "none" the estimates are exact and it is
`gossip`. z grows with s, so the codec's error, 2/s of which enters the estimate, must be small and unbiased.

Source: Tang, Gan, Zhang, Zhang and Liu, "Communication Compression for Decentralized Training", NeurIPS 2018
(extrapolation compression, algorithm 2).
"""

from __future__ import annotations

from pydantic import model_validator
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Key
from shoal.mixing._encoding import CodecOptions, refuse_coarse
from shoal.mixing._estimates import Estimates
from shoal.mixing._protocol import Context

KEEPS = 0.9
"""What a codec must keep of a vector's square: 8 bits do. With 4 bits CHOCO's authors saw it diverge on 8 workers."""


class Options(CodecOptions):
    @model_validator(mode="after")
    def _fine(self) -> Options:
        why = "what is lost of an extrapolation grows from step to step"
        refuse_coarse(self.codec, below=KEEPS, why=why, hint='write "int8" or "fp16", or mixing.name = "choco"')
        return self


class ECD(Estimates):
    """See `shoal.mixing._estimates` for how a step goes."""

    label = "ecd"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._before: dict[Key, Tensor] = {}  # parameters before the step that is being done

    def base(self, block: Block, t: int) -> Tensor:
        self._before[block.key] = block.x.to(block.g.dtype, copy=True)
        return self.estimate(block, t)

    def tell(self, block: Block, t: int) -> Tensor:
        before = self._before.pop(block.key)
        return before.lerp_(block.x.to(before.dtype), (t + 1) / 2)

    def factors(self, told_at: int) -> tuple[float, float]:
        return 1 - 2 / told_at, 2 / told_at


strategy = ECD
