"""Transform coding of activations in about four bits: standardise the channels, rotate, and spend bits where needed.

Much of a pretrained transformer's activation is the same for all tokens, and a few tokens, such as the first of each
record, are hundreds of times larger than the others. This codec subtracts each channel's mean and evens out the
channels' spreads. It takes both from the ordinary tokens of the tensor itself, so it needs no calibration and no state.
Groups of 64 values are then rotated as in `rotated`. A group gets one more bit per value for each doubling of its size,
from 0 to 15, so that all have about the same error. n elements take n · (bits + 1/8)/8 bytes, statistics included.

It does not suit gradients: that error can be several times a token's whole gradient, and training may then diverge.

Sources: Huang and Schultheiss, Block Quantization of Correlated Gaussian Random Variables (1963), for the allocation of
bits; Max, Quantizing for Minimum Distortion (1960), for the step sizes.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import torch
from pydantic import Field
from torch import Generator, Tensor
from torch.nn import functional as F

from shoal.compress._bits import pack_bits, unpack_bits
from shoal.compress._device import checked
from shoal.compress._lossy import CodecOptions, Layout, Lossy, received, wide
from shoal.compress._protocol import Packet
from shoal.compress.rotated import GROUP, _product, _rotation
from shoal.devices.gpu import to_device

PLANE_BYTES = GROUP // 8
"""One bit of each value of a group."""
MOST_BITS = 15
PER_OCTAVE = 8
"""A size travels as one byte: its logarithm, in this many steps per doubling."""
LARGEST_CODE = 255
MEAN_STEPS = 16
"""A mean travels as one byte: the inverse hyperbolic sine of its ratio to the channel's scale, in steps of 1/16."""
LEAST_TOKENS = 16
"""With fewer tokens, the statistics would cost more than a bit per value."""
OUTLIER = 4.0
"""Tokens that are this many times larger than the geometric mean are left out of the statistics."""
LIMITS = (0.0, 1.6, 1.99, 2.34, 2.68, 3.01, 3.33, 3.64, 3.94, 4.3, 4.6, 4.9, 5.2, 5.5, 5.8, 6.1)
"""By number of bits, the range in standard deviations that a uniform quantiser of normal values should cover."""


class Options(CodecOptions):
    bits: int = Field(default=4, ge=2, le=8, description="The mean number of bits per element.")


class Standardised(Lossy):
    """Channels are the last dimension, which `decode` takes from `like`. The parts of a packet are the channels'
    statistics followed by the groups' bit planes, the groups' sizes, and the two units of all those sizes."""

    def __init__(self, options: Options | None = None) -> None:
        self.bits = (options or Options()).bits
        self.name = f"standardised/{self.bits}"

    def contraction(self, numel: int) -> float:
        """Values beyond `LIMITS` are clipped, so there is no bound for the worst case."""
        return 0.0

    def layout(self, numel: int, dtype: torch.dtype) -> Layout:
        if numel < GROUP:
            return [(dtype, numel)]
        groups = -(-numel // GROUP)
        return [(torch.uint8, groups * self.bits * PLANE_BYTES), (torch.uint8, groups), (wide(dtype), 2)]

    def encode(self, x: Tensor, generator: Generator | None = None) -> Packet:
        if not self._has_statistics(x):
            return super().encode(x, generator)
        return Packet(self.pack(x.detach().reshape(-1, x.shape[-1]), generator))

    def decode(self, packet: Packet, like: Tensor) -> Tensor:
        if not self._has_statistics(like):
            return super().decode(packet, like)
        parts = received(packet, self.layout(like.numel(), like.dtype), like.device)
        return _restored(parts, like.numel(), like.shape[-1], like.dtype).view(like.shape)

    def pack(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, ...]:
        """`x` may also be a matrix of tokens, whose channels are then standardised."""
        x = x.to(wide(x.dtype))
        peak = x.abs().amax()
        x = (x / peak).nan_to_num_(0.0)  # a `peak` that is not finite makes the decoded tensor NaN
        statistics = x.new_empty(0, dtype=torch.uint8)
        if x.dim() == 2:
            statistics = _statistics(x)
            mean, scale = _mean_and_scale(statistics, x.shape[1], x.dtype)
            x = x.sub_(mean).div_(scale)
        groups = F.pad(x.reshape(-1), (0, -x.numel() % GROUP)).view(-1, GROUP)
        groups = _product(groups, _rotation(GROUP, x.dtype, x.device))
        sizes = groups.square().mean(1).sqrt_()
        unit = sizes.amax()
        size_codes = _size_codes(sizes / unit)
        planes = len(groups) * self.bits - len(statistics) // PLANE_BYTES
        bits = _allocated(size_codes, planes)
        levels = (1 << bits)[:, None]
        codes = groups.div_(_steps(size_codes, bits, unit)).nan_to_num_(0.0).add_(levels / 2).floor_()
        codes = torch.minimum(codes.clamp_(min=0.0), levels - 1).to(torch.int16)
        group, bit = _plane_owners(bits, planes)
        packed = pack_bits((codes[group] >> bit & 1).bool().view(-1))
        return torch.cat([statistics, packed]), size_codes, torch.stack([peak, unit])

    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        return _restored(parts, numel, 0, dtype)

    def _has_statistics(self, x: Tensor) -> bool:
        has_tokens = x.dim() > 1 and x.numel() >= LEAST_TOKENS * x.shape[-1]
        return x.is_floating_point() and has_tokens and self.codes(x.numel(), x.dtype)


def _restored(parts: Sequence[Tensor], numel: int, width: int, dtype: torch.dtype) -> Tensor:
    """The vector that `parts` encode, with statistics for `width` channels."""
    body, size_codes, units = parts
    peak, unit = checked(units, ((units < 0).any(), "a negative scale"))
    statistics, packed = body.tensor_split([_statistics_bytes(width)])
    planes = len(packed) // PLANE_BYTES
    bits = _allocated(size_codes, planes)
    group, bit = _plane_owners(bits, planes)
    digits = unpack_bits(packed, planes * GROUP).view(planes, GROUP).to(torch.int16) << bit
    codes = digits.new_zeros(len(bits), GROUP).index_add_(0, group, digits)
    groups = codes.to(units.dtype).sub_(((1 << bits)[:, None] - 1) / 2).mul_(_steps(size_codes, bits, unit))
    x = _product(groups, _rotation(GROUP, groups.dtype, groups.device).T).view(-1)[:numel]
    if width:
        mean, scale = _mean_and_scale(statistics, width, x.dtype)
        x.view(-1, width).mul_(scale).add_(mean)
    largest = torch.finfo(dtype).max
    return x.mul_(peak).clamp_(-largest, largest).add_(peak * 0.0).to(dtype)  # infinity times zero is NaN


def _statistics(tokens: Tensor) -> Tensor:
    """The bytes of each channel's scale, then those of its mean, padded to whole planes.

    A scale is proportional to the square root of the channel's spread, which gives the least total error.
    """
    norms = tokens.norm(dim=1)
    used = norms > 0
    typical = (norms.log().where(used, 0.0).sum() / used.sum()).exp()
    weights = (used & (norms <= OUTLIER * typical)).to(tokens.dtype)[:, None]
    weights /= weights.sum().clamp(min=1.0)
    mean = (tokens * weights).sum(0)
    spread = ((tokens - mean).square_() * weights).sum(0).sqrt_()
    usual = spread.mean().clamp(min=2.0**-20)
    scale_codes = _size_codes((usual * spread.clamp(min=usual / 16)).sqrt_())
    mean_codes = (mean / _sizes(scale_codes, tokens.dtype)).asinh_().mul_(MEAN_STEPS).round_().clamp_(-127, 127)
    codes = torch.cat([scale_codes, mean_codes.to(torch.int8).view(torch.uint8)])
    return F.pad(codes, (0, _statistics_bytes(len(mean)) - len(codes)))


def _statistics_bytes(width: int) -> int:
    return -(-2 * width // PLANE_BYTES) * PLANE_BYTES


def _mean_and_scale(statistics: Tensor, width: int, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    scale = _sizes(statistics[:width], dtype)
    mean_codes = statistics[width : 2 * width].view(torch.int8)
    return (mean_codes.to(dtype) / MEAN_STEPS).sinh_().mul_(scale), scale


def _size_codes(sizes: Tensor) -> Tensor:
    """The bytes of sizes between 0 and 1."""
    codes = sizes.log2().mul_(PER_OCTAVE).add_(LARGEST_CODE).nan_to_num_(0.0)
    return codes.round_().clamp_(0, LARGEST_CODE).to(torch.uint8)


def _sizes(codes: Tensor, dtype: torch.dtype) -> Tensor:
    return ((codes.to(dtype) - LARGEST_CODE) / PER_OCTAVE).exp2_()


def _allocated(size_codes: Tensor, planes: int) -> Tensor:
    """Each group's bits per value, which add up to `planes`. Every plane goes to the group whose error is then the
    largest. The arithmetic is in integers, so the receiver finds the same."""
    codes = size_codes.long()
    table = _bits_by_threshold(codes.device)
    counts = codes.new_zeros(LARGEST_CODE + 1).index_add_(0, codes, torch.ones_like(codes))
    threshold = ((table * counts).sum(1) > planes).sum().view(1)
    bits = table.index_select(0, threshold)[0][codes]
    gains = table.index_select(0, threshold - 1)[0][codes] - bits
    return bits + gains * (gains.cumsum(0) <= planes - bits.sum())


@lru_cache(maxsize=8)
def _bits_by_threshold(device: torch.device) -> Tensor:
    """[threshold, size code] → bits, from `MOST_BITS` for all groups in the first row to none in the last."""
    codes = torch.arange(LARGEST_CODE + 1, device=device)
    thresholds = torch.arange(-MOST_BITS * PER_OCTAVE, LARGEST_CODE + 1, device=device)
    return ((codes - thresholds[:, None]) // PER_OCTAVE).clamp_(0, MOST_BITS)


def _plane_owners(bits: Tensor, planes: int) -> tuple[Tensor, Tensor]:
    """For each plane its group, and as a column the position of its bit."""
    ends = bits.cumsum(0)
    index = torch.arange(planes, device=bits.device)
    group = torch.searchsorted(ends, index, right=True)
    return group, (index - (ends - bits)[group]).to(torch.int16)[:, None]


def _steps(size_codes: Tensor, bits: Tensor, unit: Tensor) -> Tensor:
    """A column with the distance between each group's levels."""
    return (_unit_steps(unit.dtype, unit.device)[bits] * _sizes(size_codes, unit.dtype) * unit)[:, None]


@lru_cache(maxsize=16)
def _unit_steps(dtype: torch.dtype, device: torch.device) -> Tensor:
    return to_device(torch.tensor([2 * limit / 2**bits for bits, limit in enumerate(LIMITS)], dtype=dtype), device)


strategy = Standardised
