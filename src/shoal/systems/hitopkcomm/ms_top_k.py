"""MSTopK: top-k sparsification by a threshold search, which only compares and counts.

A bisection finds two close thresholds: fewer than k magnitudes reach the upper one, and at least k reach the lower. The
former are kept, and elements between the thresholds fill the packet to exactly k. Packets are those of `top-k`. It
avoids the sort that `top-k` needs on a GPU; on a CPU, `top-k` is many times faster.

The paper bisects the range of the magnitudes. Shoal bisects their bit patterns, so that outliers cost no precision, and
fills from the lowest index instead of a random one.

Source: Shi et al., "Towards Scalable Distributed Training of Deep Learning on Public Cloud Clusters", MLSys 2021.
"""

from __future__ import annotations

import torch
from pydantic import Field
from torch import Tensor

from shoal.compress import top_k
from shoal.compress._device import at_hand
from shoal.compress._lossy import wide

_BITS = {torch.float32: (torch.int32, 0x7F8 << 20), torch.float64: (torch.int64, 0x7FF << 52)}
"""Dtype → the integers that are ordered like its magnitudes, and infinity among them."""


class Options(top_k.Options):
    samplings: int = Field(
        default=30,
        ge=16,
        le=64,
        description="Steps of the bisection, each a pass over the tensor. With 31 the result is exact in float32.",
    )


class MsTopK(top_k.TopK):
    """`TopK` with `search_largest` as its selection."""

    def __init__(self, options: Options | None = None) -> None:
        options = options or Options()
        super().__init__(options)
        self.samplings = options.samplings
        self.name = f"ms-top-k/{self.ratio!r}/{options.values}/{self.samplings}"

    def contraction(self, numel: int) -> float:
        """The thresholds differ by a factor of at most 1 + 2^(11 - samplings), since float64 has 11 exponent bits."""
        return super().contraction(numel) / (1 + 2.0 ** (11 - self.samplings)) ** 2

    def select(self, x: Tensor, k: int) -> Tensor:
        return search_largest(x, k, self.samplings)


def search_largest(x: Tensor, k: int, samplings: int) -> Tensor:
    """Ascending indices of exactly `k` elements of the vector `x` with about the largest magnitudes, 1 ≤ k ≤ numel.

    Non-finite elements come first. On a GPU nothing is read back to the host.
    """
    integers, infinity = _BITS[wide(x.dtype)]
    bits = x.to(wide(x.dtype)).abs().view(integers).clamp_(max=infinity)
    high = bits.new_full((), infinity)
    low = high * ((bits >= high).sum() >= k)
    high += low == high
    index = None  # of the elements that remain in `bits`, once a CPU has dropped some
    for _ in range(samplings):  # at least k elements reach `low`, and fewer reach `high`
        middle = low + (high - low) // 2
        reach = bits >= middle
        count = reach.count_nonzero()
        low, high = torch.where(count >= k, middle, low), torch.where(count >= k, high, middle)
        if at_hand(x) and k <= count < len(bits) // 4:
            rest = reach.nonzero().view(-1)
            bits, index = bits[rest], rest if index is None else index[rest]
    certain = bits >= high
    between = (bits >= low) & ~certain
    keep = certain | (between & (between.cumsum(0) <= k - certain.sum()))
    if at_hand(x):
        return keep.nonzero().view(-1) if index is None else index[keep]
    return torch.searchsorted(keep.cumsum(0), torch.arange(1, k + 1, device=x.device))


kind = "compress"
strategy = MsTopK
