"""A fast check for NaN and infinity, made before a tensor is sent, added or stored."""

from __future__ import annotations

from torch import Tensor


def finite(x: Tensor) -> bool:
    """Whether all elements are finite. A finite sum proves it ten times faster than an element-wise check, which is
    still needed if the sum has overflowed."""
    return bool(x.sum().isfinite()) or bool(x.isfinite().all())
