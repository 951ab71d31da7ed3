"""1-bit compression: the sign of each element, times the mean magnitude of the tensor, or of its block.

n elements take ceil(n/8) bytes, and 4 per block. It is biased and coarse: use it only with error feedback.

Sources: Seide et al., 1-bit stochastic gradient descent (Interspeech 2014); for this scale, Karimireddy et al., Error
feedback fixes SignSGD (ICML 2019).
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from pydantic import Field
from torch import Generator, Tensor
from torch.nn import functional as F

from shoal.compress._bits import pack_bits
from shoal.compress._device import checked
from shoal.compress._lossy import CodecOptions, Layout, Lossy, wide


class Options(CodecOptions):
    block: int | None = Field(
        default=None,
        ge=1,
        description="Consecutive elements that share a magnitude (default: all). Set it if magnitudes differ within a"
        " tensor.",
    )


class Sign(Lossy):
    """``mean|x| · sign(x)``, with zero counted as positive. Element 0 is the lowest bit.

    Each block's mean is sent in float32 (float64 for float64 tensors), and is non-finite if any of its elements is.
    """

    def __init__(self, options: Options | None = None) -> None:
        self.block = (options or Options()).block
        self.name = "sign" if self.block is None else f"sign/{self.block}"

    def contraction(self, numel: int) -> float:
        """In a block of n elements ‖x − C(x)‖² = ‖x‖² − ‖x‖₁²/n, and ‖x‖₁ ≥ ‖x‖."""
        return 1 / self._block_size(numel)

    def layout(self, numel: int, dtype: torch.dtype) -> Layout:
        blocks = max(1, -(-numel // self._block_size(numel)))
        return [(torch.uint8, (numel + 7) // 8), (wide(dtype), blocks)]

    def pack(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, ...]:
        size = self._block_size(x.numel())
        magnitudes = x.abs().to(wide(x.dtype))
        whole, rest = magnitudes.tensor_split([x.numel() // size * size])
        means = _row_means(whole.view(-1, size))
        if len(rest):
            means = torch.cat([means, _row_means(rest[None])])
        return pack_bits(x.ge(0)), means

    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        bits, scales = parts
        scales = checked(scales, ((scales < 0).any(), "a negative scale")).to(dtype)
        byte = torch.arange(256, device=bits.device)[:, None]
        positive = byte >> torch.arange(8, device=bits.device) & 1 == 1
        unit = scales if len(scales) == 1 else scales.new_ones(1)
        eights = torch.where(positive, unit, -unit)  # lookup table: byte → eight values
        values = F.embedding(bits.int(), eights).view(-1)[:numel]
        if len(scales) == 1:
            return values
        size = self._block_size(numel)
        return F.pad(values, (0, -numel % size)).view(-1, size).mul_(scales[:, None]).view(-1)[:numel]

    def _block_size(self, numel: int) -> int:
        return max(1, min(self.block or numel, numel))


def _row_means(magnitudes: Tensor) -> Tensor:
    """Overwrites `magnitudes`. They are summed relative to the largest, since a sum of finite numbers may overflow."""
    largest = magnitudes.amax(1)
    return magnitudes.div_(torch.where(largest == 0, 1, largest)[:, None]).mean(1).clamp_(max=1) * largest


strategy = Sign
