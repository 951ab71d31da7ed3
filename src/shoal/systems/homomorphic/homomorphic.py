"""Homomorphic compression: gradients are summed as small integers, without being decoded on the way.

Workers first agree on one scale s per block of elements: the sum of their largest magnitudes. Integers on a common
scale add like the values that they stand for, so reducers only add, and each worker encodes and decodes once:

    q_i = round(L (g_i + e_i) / s),   g = s / L * sum_i q_i,   e_i <- g_i + e_i - s / L * q_i

L leaves room for every worker's rounding, so no partial sum can overflow. Unlike with a codec in `all-reduce`, the sum
is not rounded again; but agreeing on the scales costs two more latencies, and n workers share the integers' range.

Source: Jang, Na and Yoon, "Homomorphic Parameter Compression for Distributed Deep Learning Training", 2017, which asks
for such an encoding and gives none. Shared-scale integers follow Sapio et al., SwitchML, NSDI 2021.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

import torch
from pydantic import Field
from torch import Tensor
from torch.nn import functional as F

from shoal.core.state import Block
from shoal.core.world import Tag
from shoal.mixing._base import options_of
from shoal.mixing._protocol import Context
from shoal.mixing._residuals import Residuals, step_number
from shoal.mixing._two_hops import WORKER_RESIDUAL, ordered_sum
from shoal.mixing.all_reduce import AllReduce
from shoal.tensors.finite import finite
from shoal.utils import registry

INTEGERS = {8: torch.int8, 16: torch.int16, 32: torch.int32}


class Options(registry.Options):
    bits: Literal[8, 16, 32] = Field(
        default=8,
        description="Width of the integers. Raise it if the loss suffers. More than 32 workers use at least 16 bits.",
    )
    block: int = Field(
        default=256,
        ge=1,
        description="Consecutive elements that share a scale. Lower it if outliers round their neighbours to zero.",
    )


@dataclass(frozen=True, slots=True)
class SharedScale:
    """Integer codes in which ±`levels` stands for a block's scale. If that scale is at least the sum of the workers'
    `magnitudes`, any sum of their codes fits `dtype`."""

    dtype: torch.dtype
    levels: int
    block: int

    @classmethod
    def for_sum_of(cls, workers: int, options: Options) -> SharedScale:
        """Each rounding adds up to half a level, and floating-point error far less than a thousandth of all levels.
        Wider integers are used where that would take over a quarter of the range."""
        bits = next(bits for bits in INTEGERS if bits >= options.bits and workers <= 1 << (bits - 3))
        largest = torch.iinfo(INTEGERS[bits]).max
        return cls(INTEGERS[bits], largest - workers - largest // 1024, options.block)

    def magnitudes(self, x: Tensor) -> Tensor:
        """The largest magnitude in each block of the vector `x`."""
        return self._rows(x).abs().amax(1)

    def encode(self, x: Tensor, scales: Tensor) -> Tensor:
        """A block whose scale is zero or not finite is encoded as zeros."""
        exact = self._rows(x).div(scales[:, None]).nan_to_num_(0.0, 0.0, 0.0).mul_(self.levels)
        return exact.round_().to(self.dtype).view(-1)[: len(x)]

    def decode(self, codes: Tensor, scales: Tensor) -> Tensor:
        """A block whose scale is not finite decodes to NaN."""
        return self._rows(codes.to(scales.dtype)).div_(self.levels).mul_(scales[:, None]).view(-1)[: len(codes)]

    def _rows(self, x: Tensor) -> Tensor:
        block = min(self.block, len(x))
        return F.pad(x, (0, -len(x) % block)).view(-1, block)


class Homomorphic(AllReduce):
    """`AllReduce` with two exact two-hop sums: of the scales and sample weights, and then of the integers."""

    traits = replace(AllReduce.traits, factors=False, vectors=2)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._options = options_of(context, Options)
        self._residuals = Residuals(self.world, step_number)

    async def reduce(self, block: Block, wire: Tensor, t: int) -> None:
        peers = sorted(block.owners.peers)
        if len(peers) == 1:
            return
        code = SharedScale.for_sum_of(len(peers), self._options)
        nbytes = block.wire_nbytes
        gradient = wire[: block.numel]
        tail = wire[block.numel :]
        count = -(-block.numel // code.block)

        def measure() -> Tensor:
            self._residuals.begin(block, t)
            return torch.cat([code.magnitudes(gradient.add_(self._residuals.of(block, WORKER_RESIDUAL))), tail])

        like = torch.empty(count + len(tail), dtype=wire.dtype, device="meta")
        shared = await self.compute("reduce", measure, 4.0 * nbytes, timing=like)
        await ordered_sum(self.world, shared, peers, Tag("reduce", t, (*block.key, "scales")))
        like = torch.empty(block.numel, dtype=code.dtype, device="meta")
        encode = partial(self._encode, block, code, gradient, shared[:count])
        codes = await self.compute("reduce", encode, 4.0 * nbytes, timing=like)
        await ordered_sum(self.world, codes, peers, Tag("reduce", t, block.key))

        def write() -> None:
            gradient.copy_(code.decode(codes, shared[:count]))
            tail.copy_(shared[count:])

        await self.compute("reduce", write, 2.0 * nbytes)

    def _encode(self, block: Block, code: SharedScale, gradient: Tensor, scales: Tensor) -> Tensor:
        """The codes of `gradient`. Their error is kept, unless some worker's gradient is not finite."""
        codes = code.encode(gradient, scales)
        if finite(scales):
            self._residuals.keep(block, WORKER_RESIDUAL, gradient - code.decode(codes, scales))
        return codes


kind = "mixing"
strategy = Homomorphic
