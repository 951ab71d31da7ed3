"""8-, 6- or 4-bit quantisation after a Hadamard rotation, for the activations of pretrained models.

Pretrained transformers have a few channels that are thousands of times larger than the rest, and plain quantisation
rounds their neighbours to zero. Here each group of 64 channels of a token gets fixed pseudo-random signs and an
orthonormal Hadamard transform before it is rounded with one scale. This spreads an outlier over its group, shrinks the
scale eightfold and decorrelates the rounding error from the signal. n elements take n · bits/8 + 4 floor(n/64) bytes.

Sources: Suresh et al., Distributed Mean Estimation with Limited Communication (ICML 2017); for activations, He et al.,
TAH-Quant (2025).
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import lru_cache
from types import ModuleType
from typing import Literal

import numpy as np
import torch
from pydantic import Field
from torch import Generator, Tensor
from torch.nn import functional as F

from shoal.compress._device import checked
from shoal.compress._fused import kernels_for
from shoal.compress._lossy import CodecOptions, Layout, Lossy, received, wide
from shoal.compress._protocol import Packet

Bits = Literal[8, 6, 4]
GROUP = 64
_HEADROOM = 16
"""A rotation can grow an element by less than this factor, so dividing by it first rules out an overflow."""
LEAST_FUSED = 1 << 19
"""The fewest elements that go to a kernel. Smaller activations cost too little, compared with the layers that compute
them, to be worth the memory that Numba takes from a pipeline stage."""


class Options(CodecOptions):
    bits: Bits = Field(default=8, description="Bits per element. Gradients tolerate 4; activations need 8 or 6.")


class Rotated(Lossy):
    """Channels are the last dimension, which `decode` takes from `like`. If 64 does not divide it, a token's last group
    takes the remainder too. A tensor with fewer than 64 channels is treated as one long token. Decoding is exact up to
    its last multiplication, so every device decodes a packet to the same bits.
    """

    def __init__(self, options: Options | None = None) -> None:
        self.bits = (options or Options()).bits
        self.levels = 2 ** (self.bits - 1) - 1
        self.name = f"rotated/{self.bits}"

    def contraction(self, numel: int) -> float:
        """A rotation keeps norms, so the bound is that of blockwise rounding in the largest possible group."""
        return 1 / (1 + max(0, min(2 * GROUP - 1, numel) - 1) / (2 * self.levels) ** 2)

    def layout(self, numel: int, dtype: torch.dtype) -> Layout:
        if numel < GROUP:
            return [(dtype, numel)]
        return [(torch.uint8, -(-numel // 4) * self.bits // 2), (wide(dtype), numel // GROUP)]

    def encode(self, x: Tensor, generator: Generator | None = None) -> Packet:
        if not self._groups_by_token(x):
            return super().encode(x, generator)
        return Packet(self.pack(x.detach(), generator))

    def decode(self, packet: Packet, like: Tensor) -> Tensor:
        if not self._groups_by_token(like):
            return super().decode(packet, like)
        parts = received(packet, self.layout(like.numel(), like.dtype), like.device)
        return self._restore(parts, like.numel(), like.shape[-1], like.dtype).view(like.shape)

    def pack(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, ...]:
        """`x` may also have several dimensions, the last of at least 64 channels."""
        x = x.to(wide(x.dtype)).contiguous()
        if kernels := _kernels_for(x, x.shape[-1]):
            codes, scale = x.new_empty(x.numel(), dtype=torch.uint8), x.new_empty(x.numel() // GROUP)
            factors = _rotation(GROUP, x.dtype, x.device)[:, 0] / _HEADROOM
            kernels.rotate_and_quantise(x.view(-1).numpy(), factors.numpy(), self.levels, codes.numpy(), scale.numpy())
            return _pack_bits(codes, self.bits), scale
        quanta, scales = [], []
        for groups in _groups(x.view(-1, x.shape[-1])):
            turned = _product(groups, _rotation(groups.shape[1], groups.dtype, x.device) / _HEADROOM)
            scale = turned.abs().amax(1, keepdim=True)
            turned.div_(scale).mul_(self.levels).round_().nan_to_num_(0.0)  # 0/0, and groups that are not finite
            quanta.append(turned.add_(self.levels).to(torch.uint8).view(-1))
            scales.append(scale.view(-1))
        scale = torch.cat(scales)
        # Wide last groups need fewer scales. Padding keeps the size a function of the number of elements alone.
        return _pack_bits(torch.cat(quanta), self.bits), F.pad(scale, (0, x.numel() // GROUP - scale.numel()))

    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        return self._restore(parts, numel, numel, dtype).view(-1)

    def _groups_by_token(self, x: Tensor) -> bool:
        return x.is_floating_point() and x.dim() > 1 and x.shape[-1] >= GROUP and self.codes(x.numel(), x.dtype)

    def _restore(self, parts: Sequence[Tensor], numel: int, width: int, dtype: torch.dtype) -> Tensor:
        """[numel / width, width] from `parts`."""
        quanta, scales = _unpack_bits(parts[0], self.bits)[:numel], parts[1]
        too_high = (quanta.max() > 2 * self.levels, f"an element above the highest level {self.levels}")
        scales = checked(scales, ((scales < 0).any(), "a negative scale"), too_high) / self.levels
        largest = torch.finfo(dtype).max
        if kernels := _kernels_for(whole := scales.new_empty(numel), width):
            factors = _rotation(GROUP, scales.dtype, scales.device)[:, 0] * _HEADROOM
            arrays = (t.contiguous().numpy() for t in (quanta, scales, factors))
            kernels.dequantise_and_rotate(*arrays, self.levels, np.float32(largest), whole.numpy())
            return whole.to(dtype).view(-1, width)
        quanta = quanta.to(scales.dtype).sub_(self.levels)
        tokens, columns = numel // width, []
        for channels, size in _sections(width):
            groups, quanta = quanta[: tokens * channels].view(-1, size), quanta[tokens * channels :]
            scale, scales = scales[: len(groups), None], scales[len(groups) :]
            restored = _product(groups, _rotation(size, groups.dtype, groups.device).T * _HEADROOM)
            columns.append(restored.mul_(scale).view(tokens, channels))
        whole = columns[0] if len(columns) == 1 else torch.cat(columns, 1)
        return whole.clamp_(-largest, largest).to(dtype)  # a group that was not finite is NaN, which stays


def _kernels_for(x: Tensor, width: int) -> ModuleType | None:
    """The kernels know only whole groups."""
    return None if width % GROUP else kernels_for(x, least=LEAST_FUSED)


def _sections(width: int) -> list[tuple[int, int]]:
    """(channels, group size) of a token's groups of 64, and of its wider last group if it has one."""
    last = GROUP + width % GROUP if width % GROUP else 0
    return [(channels, size) for channels, size in ((width - last, GROUP), (last, last)) if channels]


def _groups(tokens: Tensor) -> list[Tensor]:
    """For each of `_sections`, a matrix with one group in each row."""
    sections = _sections(tokens.shape[1])
    columns = tokens.split([channels for channels, _ in sections], 1)
    return [part.reshape(-1, size) for part, (_, size) in zip(columns, sections, strict=True)]


def _product(groups: Tensor, matrix: Tensor) -> Tensor:
    """Multiply in the operands' dtype: autocast ignores operators with ``out``."""
    return torch.mm(groups, matrix, out=groups.new_empty(groups.shape))


@lru_cache(maxsize=64)
def _rotation(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """An orthonormal matrix of 64 to 127 rows: a signed Hadamard transform of the first 64 channels, then, if there are
    more, another of the last 64. Its entries are multiples of 1/64, so its products with small integers are exact."""
    index = torch.arange(GROUP, device=device)  # built on the device: a copy to a GPU would make the host wait
    shared_bits = sum((index[:, None] & index) >> bit & 1 for bit in range(6))
    matrix = torch.eye(size, dtype=dtype, device=device)
    for start in sorted({0, size - GROUP}):
        seed = int.from_bytes(hashlib.sha256(b"%d" % start).digest()[:8], signed=True)  # whatever torch's version
        flipped = torch.full_like(index, seed) >> index & 1
        signed_hadamard = (1 - 2 * ((flipped[:, None] + shared_bits) & 1)).to(dtype) / GROUP**0.5
        matrix[:, start : start + GROUP] = _product(matrix[:, start : start + GROUP], signed_hadamard)
    return matrix


def _pack_bits(quanta: Tensor, bits: int) -> Tensor:
    """Whole quarters of the vector share bytes, not neighbours, which makes this a few vector operations."""
    if quanta.numel() % 4:
        quanta = F.pad(quanta, (0, -quanta.numel() % 4))
    a, b, c, d = quanta.view(4, -1)
    if bits == 4:
        return torch.cat([a | c << 4, b | d << 4])
    if bits == 6:
        return torch.cat([a | d << 6, b | d >> 2 << 6, c | d >> 4 << 6])
    return quanta


def _unpack_bits(packed: Tensor, bits: int) -> Tensor:
    if bits == 4:
        return torch.cat([packed & 15, packed >> 4])
    if bits == 6:
        low, middle, high = (packed >> 6).view(3, -1)
        return torch.cat([packed & 63, low | middle << 2 | high << 4])
    return packed


strategy = Rotated
