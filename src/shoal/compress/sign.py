"""1-bit compression: the sign of each element, times the tensor's mean magnitude.

n elements take ceil(n/8) + 4 bytes. It is biased and coarse: use it only with error feedback.

Sources: Seide et al., 1-bit stochastic gradient descent (Interspeech 2014); for this scale, Karimireddy et al., Error
feedback fixes SignSGD (ICML 2019).
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Generator, Tensor
from torch.nn import functional as F

from shoal.compress._bits import pack_bits
from shoal.compress._device import checked
from shoal.compress._lossy import Layout, Lossy, wide
from shoal.utils.registry import NoOptions

Options = NoOptions


class Sign(Lossy):
    """``mean|x| · sign(x)``, with zero counted as positive. Element 0 is the lowest bit.

    The mean is sent in float32 (float64 for float64 tensors), and is non-finite if any element is.
    """

    name = "sign"

    def __init__(self, options: NoOptions | None = None) -> None: ...

    def contraction(self, numel: int) -> float:
        """‖x − C(x)‖² = ‖x‖² − ‖x‖₁²/numel, and ‖x‖₁ ≥ ‖x‖."""
        return 1 / max(1, numel)

    def layout(self, numel: int, dtype: torch.dtype) -> Layout:
        return [(torch.uint8, (numel + 7) // 8), (wide(dtype), 1)]

    def pack(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, ...]:
        magnitude = x.abs().to(wide(x.dtype))
        largest = magnitude.max()
        # relative to the largest, since a sum of finite numbers may overflow; 0/0 of a zero tensor must be 0
        mean = magnitude.div_(torch.where(largest == 0, 1, largest)).mean().clamp_(max=1) * largest
        return pack_bits(x.ge(0)), mean.reshape(1)

    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        bits, scale = parts
        scale = checked(scale, (scale[0] < 0, "a negative scale"))
        byte = torch.arange(256, device=bits.device)[:, None]
        positive = byte >> torch.arange(8, device=bits.device) & 1 == 1
        eights = torch.where(positive, scale, -scale).to(dtype)  # lookup table: byte → eight values
        return F.embedding(bits.int(), eights).view(-1)[:numel]


strategy = Sign
