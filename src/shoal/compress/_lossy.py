"""Base class of the lossy codecs: the dense fallback, and validation of received packets."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence

import torch
from torch import Generator, Tensor

from shoal.compress._protocol import Packet
from shoal.utils import registry

Layout = Sequence[tuple[torch.dtype, int]]
"""Dtype and number of elements of every part of a packet; each part is a vector."""

_OF_SIZE = {8: torch.float64, 4: torch.float32, 2: torch.float16}
_FLOATS = (torch.float64, torch.float32, torch.float16, torch.bfloat16)


class CodecOptions(registry.Options):
    """Options of a codec, in the order in which they appear in its name; unknown keys are rejected."""


class Lossy(ABC):
    """A codec defined by a packet layout and by `pack` and `unpack` on vectors.

    If the layout is not smaller than the tensor (tiny tensors, or half precision under ``fp16``), the tensor is sent
    uncompressed in one part. The layout depends only on dtype and size, so sender and receiver make the same choice.
    """

    name: str
    unbiased = False
    lossless = False

    @abstractmethod
    def contraction(self, numel: int) -> float: ...

    @abstractmethod
    def layout(self, numel: int, dtype: torch.dtype) -> Layout:
        """The layout of the compressed packet for `numel` elements of `dtype`."""

    @abstractmethod
    def pack(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, ...]:
        """Encode the non-empty vector `x`."""

    @abstractmethod
    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        """Decode `parts`, which match the layout.

        Raises:
            ValueError: their contents are invalid.
        """

    def nbytes(self, numel: int, itemsize: int) -> int:
        dense = numel * itemsize
        return min(dense, _total(self.layout(numel, _OF_SIZE[itemsize]))) if itemsize in _OF_SIZE else dense

    def encode(self, x: Tensor, generator: Generator | None = None) -> Packet:
        if x.dtype not in _FLOATS:
            raise ValueError(f"{self.name} encodes floating-point tensors of 16 to 64 bits, not {x.dtype}")
        flat = x.detach().reshape(-1)
        return Packet(self.pack(flat, generator)) if self.codes(flat.numel(), flat.dtype) else encode_dense(flat)

    def decode(self, packet: Packet, like: Tensor) -> Tensor:
        numel, dtype = like.numel(), like.dtype
        if not self.codes(numel, dtype):
            return decode_dense(packet, like)
        parts = received(packet, self.layout(numel, dtype), like.device)
        return self.unpack(parts, numel, dtype).view(like.shape)

    def codes(self, numel: int, dtype: torch.dtype) -> bool:
        """Whether such a vector is compressed rather than sent dense."""
        return _total(self.layout(numel, dtype)) < numel * dtype.itemsize


def encode_dense(x: Tensor) -> Packet:
    return Packet((x.detach().reshape(-1).clone(memory_format=torch.contiguous_format),))


def decode_dense(packet: Packet, like: Tensor) -> Tensor:
    """Raises: ValueError: it is not one part of `like`'s dtype and number of elements."""
    (part,) = received(packet, [(like.dtype, like.numel())], like.device)
    return part.view(like.shape).clone()


def received(packet: Packet, layout: Layout, device: torch.device) -> list[Tensor]:
    """The parts of `packet` on `device`.

    Raises:
        ValueError: they do not agree with `layout`.
    """
    actual = [(part.dtype, tuple(part.shape)) for part in packet.parts]
    expected = [(dtype, (numel,)) for dtype, numel in layout]
    if actual != expected:
        raise ValueError(f"a packet of {_listed(actual)} instead of {_listed(expected)}")
    return [part.to(device) for part in packet.parts]


def wide(dtype: torch.dtype) -> torch.dtype:
    """The dtype used for the scales and arithmetic of a `dtype` tensor."""
    return torch.float64 if dtype == torch.float64 else torch.float32


def kept(ratio: float, numel: int) -> int:
    """The number of elements kept at `ratio`: at least one, unless `numel` is 0."""
    return min(numel, max(1, round(ratio * numel)))


def _total(layout: Layout) -> int:
    return sum(dtype.itemsize * numel for dtype, numel in layout)


def _listed(kinds: Sequence[tuple[torch.dtype, tuple[int, ...]]]) -> str:
    texts = [f"{math.prod(shape)} {str(dtype).removeprefix('torch.')}" for dtype, shape in kinds]
    return " + ".join(texts) or "nothing"
