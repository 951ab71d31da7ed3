"""Packs eight booleans into a byte, the first in the lowest bit."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional as F

_GATHER = 0x0102040810204080  # multiplying by it gathers eight 0/1 bytes into the bits of the top byte


def pack_bits(x: Tensor) -> Tensor:
    """The uint8 vector of ceil(numel/8) bytes that holds the boolean vector `x`."""
    bits = F.pad(x.view(torch.uint8), (0, -x.numel() % 8))
    return (bits.view(torch.int64) * _GATHER >> 56).to(torch.uint8)


def unpack_bits(x: Tensor, numel: int) -> Tensor:
    """The `numel` booleans that `x` holds."""
    shift = torch.arange(8, dtype=torch.uint8, device=x.device)
    return (x[:, None] >> shift & 1).view(-1)[:numel].to(torch.bool)
