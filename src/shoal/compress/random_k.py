"""Random-k sparsification: sends randomly chosen elements, and a seed instead of their indices.

Of n elements it keeps k = round(ratio · n), at least 1, which take k values and 8 bytes. Error feedback is refused with
``scale = "unbiased"`` and a ratio up to 0.5, where the error is at least as large as the tensor. It is slow on a CPU,
and may not pay off at 1 Gbit/s or more.

Source: Stich, Cordonnier and Jaggi, Sparsified SGD with memory (NeurIPS 2018).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal

import torch
from pydantic import Field
from torch import Generator, Tensor

from shoal.compress._device import at_hand, checked, propagate_nan, seed_of
from shoal.compress._lossy import CodecOptions, Layout, Lossy, kept
from shoal.utils.units import Share

_HIGHEST = (1 << 63) - 1
_CHUNK = 1 << 15  # numbers generated at a time; staying in the cache halves the time


class Options(CodecOptions):
    ratio: Share = Field(default=0.01, gt=0, description="Share of the elements that are kept.")
    scale: Literal["unbiased", "plain"] = Field(
        default="unbiased",
        description='"unbiased" multiplies the kept values by n/k; "plain" does not, as error feedback requires.',
    )


class RandomK(Lossy):
    """Both sides derive the indices from the seed with integer arithmetic that is independent of torch's version and of
    the device. If any element is not finite, kept or not, all values sent are NaN.
    """

    def __init__(self, options: Options | None = None) -> None:
        options = options or Options()
        self.ratio, self.unbiased = options.ratio, options.scale == "unbiased"
        self.name = f"random-k/{self.ratio!r}" + ("" if self.unbiased else "/plain")

    def contraction(self, numel: int) -> float:
        """Plain: k/numel of ‖x‖² is kept. Unbiased: the variance is (numel/k - 1) ‖x‖²."""
        share = kept(self.ratio, numel) / numel if numel else 1.0
        return max(0.0, 2 - 1 / share) if self.unbiased else share

    def layout(self, numel: int, dtype: torch.dtype) -> Layout:
        return [(dtype, kept(self.ratio, numel)), (torch.int64, 1)]

    def pack(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, ...]:
        """Raises: ValueError: there is no generator."""
        if generator is None:
            raise ValueError(f"{self.name} draws its elements: it needs a generator")
        seed = torch.full((1,), seed_of(generator), device=x.device)
        values = x.index_select(0, draw(seed, x.numel(), kept(self.ratio, x.numel()), x.device))
        return propagate_nan(x, values), seed

    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        values, seed = parts
        values = checked(values, ((seed[0] < 0) | (seed[0] >= 1 << 62), "a seed out of range"))
        if self.unbiased:
            values = _times(values, numel / values.numel())
        index = draw(seed, numel, values.numel(), values.device)
        return torch.zeros(numel, dtype=dtype, device=values.device).index_copy_(0, index, values)


def draw(seed: Tensor | int, numel: int, k: int, device: torch.device) -> Tensor:
    """The indices of the `k` smallest of `numel` pseudo-random numbers, ascending.

    Number i is the output of SplitMix64 with state `seed` + (i + 1) γ (Steele, Lea and Flood, OOPSLA 2014), read as a
    signed integer. All numbers differ, because the generator is a bijection.
    """
    seed = torch.as_tensor(seed, device=device)
    if not at_hand(seed):
        return _numbers(0, numel, seed).topk(k, largest=False, sorted=False).indices.sort().values
    bound = round(2.0**64 * (k + 4 * math.sqrt(k) + 4) / numel) - 2**63  # a few more than k numbers are below it
    index, numbers = _below(min(bound, _HIGHEST), seed, numel)
    if index.numel() < k:
        index, numbers = _below(_HIGHEST, seed, numel)
    return index[numbers <= numbers.kthvalue(k).values]


def _below(bound: int, seed: Tensor, numel: int) -> tuple[Tensor, Tensor]:
    """The indices of the numbers that are at most `bound`, ascending, and these numbers."""
    found: list[tuple[Tensor, Tensor]] = []
    for start in range(0, numel, _CHUNK):
        z = _numbers(start, min(start + _CHUNK, numel), seed)
        index = (z <= bound).nonzero().view(-1)
        found.append((index + start, z[index]))
    return torch.cat([index for index, _ in found]), torch.cat([numbers for _, numbers in found])


def _numbers(start: int, stop: int, seed: Tensor) -> Tensor:
    """Pseudo-random numbers `start` to `stop` - 1."""
    z = torch.arange(start + 1, stop + 1, device=seed.device)
    z.mul_(_signed(0x9E3779B97F4A7C15)).add_(seed)
    _shift(z, 30).mul_(_signed(0xBF58476D1CE4E5B9))
    _shift(z, 27).mul_(_signed(0x94D049BB133111EB))
    return _shift(z, 31)


def _shift(z: Tensor, bits: int) -> Tensor:
    """``z ^= z >> bits`` with a logical shift."""
    return z.bitwise_xor_((z >> bits).bitwise_and_((1 << (64 - bits)) - 1))


def _signed(word: int) -> int:
    return word - (1 << 64) if word >> 63 else word


def _times(values: Tensor, factor: float) -> Tensor:
    """Multiply, saturating at the dtype's range so that finite values stay finite."""
    limit = torch.finfo(values.dtype).max
    return torch.where(values.isfinite(), (values * factor).clamp_(-limit, limit), values)


strategy = RandomK
