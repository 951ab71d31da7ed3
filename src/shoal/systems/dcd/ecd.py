"""ECD-PSGD: compressed gossip on estimates that are updated by extrapolation, so compression errors average out.

    x_i(t+1) = sum_j W_ij(t) h_j + d_i(t)                                  h_j: the shared estimate of x_j(t)
    z_i      = (1 - s/2) x_i(t) + (s/2) x_i(t+1),                          s = t + 1
    h_i     <- (1 - 2/s) h_i + (2/s) C(z_i), at i and at all its neighbours

Without a codec it is `gossip`. Compression errors shift the workers' mean, and z grows with s, so they must be small
and unbiased: ``"int8/256/random"`` is best, and a codec that keeps less than 90 % of the squared norm is refused.
Memory and traffic pattern are those of `choco`.

Source: Tang et al., "Communication Compression for Decentralized Training", NeurIPS 2018 (extrapolation compression,
algorithm 2).
"""

from __future__ import annotations

from pydantic import model_validator
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Key
from shoal.mixing._encoding import CompressionOptions, refuse_coarse
from shoal.mixing._protocol import Context
from shoal.systems.shared.estimates import Estimates

LEAST_CONTRACTION = 0.9
"""The smallest accepted contraction; 8 bits qualify. CHOCO's authors saw 4 bits diverge on 8 workers."""


class Options(CompressionOptions):
    @model_validator(mode="after")
    def _check_codec(self) -> Options:
        why = "the compression error of an extrapolation grows with every step"
        refuse_coarse(
            self.codec, below=LEAST_CONTRACTION, why=why, hint='write "int8" or "fp16", or mixing.name = "choco"'
        )
        return self


class ECD(Estimates):
    label = "ecd"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._before: dict[Key, Tensor] = {}  # parameters before the current step

    def base(self, block: Block, t: int) -> Tensor:
        self._before[block.key] = block.x.to(block.g.dtype, copy=True)
        return self.estimate(block, t)

    def outgoing(self, block: Block, t: int) -> Tensor:
        before = self._before.pop(block.key)
        return before.lerp_(block.x.to(before.dtype), (t + 1) / 2)

    def factors(self, message_step: int) -> tuple[float, float]:
        return 1 - 2 / message_step, 2 / message_step


kind = "mixing"
strategy = ECD
