"""DCD-PSGD: compressed gossip in which workers apply only the compressed change, so neighbours' copies stay exact.

    z_i      = sum_j W_ij(t) x_j(t) + d_i(t) - x_i(t)
    x_i(t+1) = x_i(t) + C(z_i), at i and in the copies that all its neighbours hold

Without a codec it is `gossip`. The compression error is never recovered: it shifts the workers' mean (not in
expectation, if the codec is unbiased), and must be small relative to the spectral gap. 8 and 16 bits work, and coarser
codecs may not. `choco` has no such limit, and the same memory and traffic pattern.

Source: Tang et al., "Communication Compression for Decentralized Training", NeurIPS 2018 (difference compression,
algorithm 1).
"""

from __future__ import annotations

from dataclasses import replace

from torch import Tensor

from shoal.core.state import Block
from shoal.mixing._encoding import CompressionOptions
from shoal.systems.shared.estimates import Estimates

Options = CompressionOptions


class DCD(Estimates):
    """The estimate of x_i equals x_i exactly, on its owner and on all neighbours."""

    traits = replace(Estimates.traits, hides=False)
    label = "dcd"

    def base(self, block: Block, t: int) -> Tensor:
        mixed = self.estimate(block, t)
        if self.context.local_step is None:
            return mixed
        return mixed.add_(block.x - self.own(block).to(block.x.dtype))  # zero, unless the user's loop has written x

    def after_send(self, block: Block) -> None:
        block.step(self.own(block), 0.0)


kind = "mixing"
strategy = DCD
