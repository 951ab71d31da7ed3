"""Chunk-wise top-k with 2-bit values: 14 bits per kept element, including its index.

Each chunk sends two magnitudes: the mean of the kept elements above their average magnitude, and the mean of the rest.
An element is sent as its index, its sign and its choice of magnitude. Top-k values cluster on either side of zero, so
little is lost. The default is 136 times smaller than float32.

Source: "Communication Efficient LLM Pre-training with SparseLoCo", 2025, whose 2-bit bins span a whole tensor.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from pydantic import Field
from torch import Generator, Tensor
from torch.nn import functional as F

from shoal.compress._bits import pack_bits, unpack_bits
from shoal.compress._device import checked
from shoal.compress._lossy import CodecOptions, Layout, Lossy, wide

MAX_CHUNK = 1 << 12
"""The largest chunk that a 12-bit index can address."""


class Options(CodecOptions):
    keep: int = Field(
        default=64,
        ge=1,
        le=MAX_CHUNK,
        description="Elements kept per chunk. Raise it if the loss suffers on slow links.",
    )
    chunk: int = Field(
        default=MAX_CHUNK,
        ge=2,
        le=MAX_CHUNK,
        description="Elements per chunk. Lower it if one layer's large elements crowd out those of the next.",
    )


class TopSigns(Lossy):
    """Both magnitudes are sent in float32 (float64 for float64 tensors), and are non-finite if any element is."""

    def __init__(self, options: Options | None = None) -> None:
        options = options or Options()
        self.keep, self.chunk = options.keep, options.chunk
        self.name = f"top-signs/{self.keep}/{self.chunk}"

    def contraction(self, numel: int) -> float:
        """The largest k of n elements hold at least k/n of the squared norm, and their means at least 1/k of that."""
        return 1 / max(1, min(self.chunk, numel))

    def layout(self, numel: int, dtype: torch.dtype) -> Layout:
        chunks, kept = self._shape(numel)
        count = chunks * kept
        return [(torch.uint8, 3 * (-(-count // 2))), (torch.uint8, -(-count // 4)), (wide(dtype), 2 * chunks)]

    def pack(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, ...]:
        chunks, kept = self._shape(x.numel())
        rows = F.pad(x.to(wide(x.dtype)), (0, -x.numel() % min(self.chunk, x.numel()))).view(chunks, -1)
        place = rows.abs().nan_to_num_(torch.inf, torch.inf).topk(kept).indices.sort(1).values
        value = rows.gather(1, place)
        size = value.abs()
        top = size.amax(1, keepdim=True)
        size = size / torch.where(top == 0, 1, top)  # a sum of finite numbers may overflow
        large = size >= size.mean(1, keepdim=True)
        means = [(size * of).sum(1) / of.sum(1).clamp(min=1) for of in (large, ~large)]
        scales = torch.stack(means, 1).clamp_(max=1) * top
        return _in_12_bits(place.view(-1)), pack_bits(torch.cat((value.ge(0), large)).view(-1)), scales.view(-1)

    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        chunks, kept = self._shape(numel)
        length = min(self.chunk, numel)
        places, bits, scales = parts
        place = _from_12_bits(places)[: chunks * kept].view(chunks, kept)
        invalid = (place[:, -1] >= length).any() | (place[:, 1:] <= place[:, :-1]).any()
        scales = checked(
            scales,
            (invalid, f"indices that are not ascending numbers below {length}"),
            ((scales < 0).any(), "a negative scale"),
        )
        positive, large = unpack_bits(bits, 2 * chunks * kept).view(2, chunks, kept)
        size = torch.where(large, scales[::2, None], scales[1::2, None])
        rows = scales.new_zeros(chunks, length).scatter_(
            1, place.clamp(max=length - 1), torch.where(positive, size, -size)
        )
        return rows.to(dtype).view(-1)[:numel]

    def _shape(self, numel: int) -> tuple[int, int]:
        """The number of chunks, and of elements kept per chunk."""
        return -(-numel // max(1, min(self.chunk, numel))), min(self.keep, self.chunk, numel)


def _in_12_bits(x: Tensor) -> Tensor:
    """Two numbers in three bytes, the lowest bits first."""
    a, b = F.pad(x, (0, x.numel() % 2)).view(-1, 2).unbind(1)
    return torch.stack((a & 255, a >> 8 | (b & 15) << 4, b >> 4), 1).view(-1).to(torch.uint8)


def _from_12_bits(x: Tensor) -> Tensor:
    low, middle, high = x.to(torch.int64).view(-1, 3).unbind(1)
    return torch.stack((low | (middle & 15) << 8, middle >> 4 | high << 4), 1).view(-1)


kind = "compress"
strategy = TopSigns
