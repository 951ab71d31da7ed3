"""8-bit quantisation with one scale per block of elements.

Elements are rounded to multiples of 1/127 of their block's largest magnitude; with nearest rounding the error is at
most 1/254 of it. n elements take n + 4 ceil(n/block) bytes, 3.9 times less than float32 by default.

Source: Alistarh et al., "QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding", NeurIPS 2017.
"""

from __future__ import annotations

from shoal.compress._blocks import Blockwise, Options

__all__ = ["Int8", "Options"]


class Int8(Blockwise):
    kind = "int8"
    levels = 127


strategy = Int8
