"""4-bit quantisation with one scale per block of elements.

Elements are rounded to multiples of 1/7 of their block's largest magnitude; with nearest rounding the error is at most
1/14 of it. n elements take ceil(n/2) + 4 ceil(n/block) bytes, 7.8 times less than float32 by default. It destroys the
activations of pretrained transformers; use `rotated` for those.

Source: Alistarh et al., "QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding", NeurIPS 2017.
"""

from __future__ import annotations

import torch
from torch import Tensor

from shoal.compress._blocks import Blockwise, Options

__all__ = ["Int4", "Options"]

_NIBBLE = 8  # offset that maps q to 1 … 15


class Int4(Blockwise):
    """15 levels, -7 … 7, two per byte.

    The first half of the vector goes in the low nibbles and the second in the high ones, so packing takes a few
    whole-vector operations; pairing neighbours would cost three times as much.
    """

    kind = "int4"
    levels = 7

    def quanta(self, numel: int) -> tuple[torch.dtype, int]:
        return torch.uint8, (numel + 1) // 2

    def to_bytes(self, quanta: Tensor) -> Tensor:
        nibbles = quanta.add_(_NIBBLE).view(torch.uint8)
        half = self.quanta(quanta.numel())[1]
        pairs, high = nibbles[:half], nibbles[half:]
        pairs[: high.numel()] |= high << 4
        return pairs.clone()  # the clone frees the second half of the storage

    def from_bytes(self, packed: Tensor, numel: int) -> Tensor:
        return torch.cat([packed & 15, packed >> 4])[:numel].view(torch.int8) - _NIBBLE


strategy = Int4
