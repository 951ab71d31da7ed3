"""One question about tensors that everybody asks before a value is sent, added or stored."""

from __future__ import annotations

from torch import Tensor


def finite(x: Tensor) -> bool:
    """Are all elements finite? A finite sum proves it and takes a tenth of the time of looking at each; a sum that is
    not may have overflowed."""
    return bool(x.sum().isfinite()) or bool(x.isfinite().all())
