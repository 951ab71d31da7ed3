"""Half precision, scaled per tensor to avoid overflow and underflow.

Elements keep 11 significant bits. n elements take 2 n + 2 bytes; 16-bit tensors are sent unchanged.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Generator, Tensor

from shoal.compress._device import at_hand, checked
from shoal.compress._lossy import Layout, Lossy, wide
from shoal.tensors.finite import finite
from shoal.utils.registry import NoOptions

_TOP = 15  # the largest magnitude is scaled to [2¹⁴, 2¹⁵), and cannot round up to fp16's infinity


class Fp16(Lossy):
    """Sends the elements times a power of two in float16, and the exponent of that power.

    The power brings the largest finite magnitude just below fp16's maximum, so an element keeps 11 significant bits
    down to 2⁻²⁸ of the largest and becomes zero below 2⁻³⁹ of it. Finite elements stay finite; infinities and NaN are
    preserved.
    """

    name = "fp16"

    def __init__(self, options: NoOptions | None = None) -> None: ...

    def contraction(self, numel: int) -> float:
        """Rounding loses 2⁻¹¹ of an element, or 2⁻²⁵ of the unit in which the largest is at least 2¹⁴."""
        return max(0.0, 1 - 2.0**-22 - numel * 2.0**-78)

    def layout(self, numel: int, dtype: torch.dtype) -> Layout:
        return [(torch.float16, numel), (torch.int16, 1)]

    def pack(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, ...]:
        magnitude = x.abs() if at_hand(x) and finite(x) else x.abs().nan_to_num_(0.0, 0.0)
        largest = magnitude.max()
        if not at_hand(x):
            exponent = torch.where(largest > 0, _TOP - largest.frexp().exponent, 0)
            return _scaled(x, exponent).to(torch.float16), exponent.to(torch.int16).view(1)
        e = _TOP - math.frexp(float(largest))[1] if largest else 0
        return _scaled(x, e).to(torch.float16), torch.tensor([e], dtype=torch.int16)

    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        """Raises: ValueError: no tensor of `dtype` has this exponent."""
        half, info = parts[0], torch.finfo(dtype)
        e = int(parts[1]) if at_hand(half) else parts[1][0].int()
        lowest, highest = _TOP - math.frexp(info.max)[1], _TOP - math.frexp(info.smallest_normal * info.eps)[1]
        if isinstance(e, Tensor):
            half = checked(half, ((e < lowest) | (e > highest), "an exponent out of range"))
            e = e.clamp(lowest, highest)
        elif not lowest <= e <= highest:
            raise ValueError(f"an exponent of {e}, which no {dtype} tensor has")
        x = _scaled(half.to(wide(dtype)), -e)
        if isinstance(e, Tensor) or e == lowest:  # 2¹⁵ stands for a power of two that `dtype` does not reach
            x = torch.where(half.isinf(), x, x.clamp(-info.max, info.max))
        return x.to(dtype)


def _scaled(x: Tensor, exponent: Tensor | int) -> Tensor:
    """``x · 2^exponent`` in two factors, since one may be out of the dtype's range."""
    half = exponent >> 1
    return (x * _power(half, x.dtype)).mul_(_power(exponent - half, x.dtype))


def _power(exponent: Tensor | int, dtype: torch.dtype) -> Tensor | float:
    """``2^exponent``. A tensor is built from its bits, because `pow` is not exact on every device."""
    if isinstance(exponent, int):
        return 2.0**exponent
    if dtype == torch.float64:
        return (exponent.long() + 1023 << 52).view(dtype)
    return (exponent + 127 << 23).view(dtype)


strategy = Fp16
