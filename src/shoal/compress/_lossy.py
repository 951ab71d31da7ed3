"""What all lossy codecs share: dense where coding would not be smaller, and never trusting what a peer sent."""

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
    """Options of a codec, in the order in which its name states them; unknown keys are refused."""


class Lossy(ABC):
    """A codec is its layout and a pair of functions on vectors.

    Where the layout has no fewer bytes than the tensor, the tensor goes as it is, in one part: tiny tensors, or half
    precision under ``fp16``. So no codec ever sends more than a dense message, and since the layout depends on dtype
    and number of elements alone, both sides know which it is.
    """

    name: str
    unbiased = False
    lossless = False

    @abstractmethod
    def contraction(self, numel: int) -> float: ...

    @abstractmethod
    def layout(self, numel: int, dtype: torch.dtype) -> Layout:
        """The parts that stand for `numel` elements of `dtype`, if that is smaller than they are."""

    @abstractmethod
    def pack(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, ...]:
        """The parts of the non-empty vector `x`."""

    @abstractmethod
    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        """The vector that `parts`, which agree with the layout, stand for.

        Raises:
            ValueError: their elements are nonsense.
        """

    def nbytes(self, numel: int, itemsize: int) -> int:
        dense = numel * itemsize
        return min(dense, _total(self.layout(numel, _OF_SIZE[itemsize]))) if itemsize in _OF_SIZE else dense

    def encode(self, x: Tensor, generator: Generator | None = None) -> Packet:
        if x.dtype not in _FLOATS:
            raise ValueError(f"{self.name} encodes floating-point tensors of 16 to 64 bits, not {x.dtype}")
        flat = x.detach().reshape(-1)
        return Packet(self.pack(flat, generator)) if self.codes(flat.numel(), flat.dtype) else as_it_is(flat)

    def decode(self, packet: Packet, like: Tensor) -> Tensor:
        numel, dtype = like.numel(), like.dtype
        if not self.codes(numel, dtype):
            return from_as_it_is(packet, like)
        parts = received(packet, self.layout(numel, dtype), like.device)
        return self.unpack(parts, numel, dtype).view(like.shape)

    def codes(self, numel: int, dtype: torch.dtype) -> bool:
        """Is such a vector coded, or does it go as it is?"""
        return _total(self.layout(numel, dtype)) < numel * dtype.itemsize


def as_it_is(x: Tensor) -> Packet:
    return Packet((x.detach().reshape(-1).clone(memory_format=torch.contiguous_format),))


def from_as_it_is(packet: Packet, like: Tensor) -> Tensor:
    """Raises: ValueError: it is not one part of `like`'s dtype and number of elements."""
    (part,) = received(packet, [(like.dtype, like.numel())], like.device)
    return part.view(like.shape).clone()


def received(packet: Packet, layout: Layout, device: torch.device) -> list[Tensor]:
    """The parts of `packet` on `device`.

    Raises:
        ValueError: they do not agree with `layout`.
    """
    said = [(part.dtype, tuple(part.shape)) for part in packet.parts]
    expected = [(dtype, (numel,)) for dtype, numel in layout]
    if said != expected:
        raise ValueError(f"a packet of {_listed(said)} instead of {_listed(expected)}")
    return [part.to(device) for part in packet.parts]


def wide(dtype: torch.dtype) -> torch.dtype:
    """In which the scales of a tensor of `dtype` travel, and its arithmetic is done."""
    return torch.float64 if dtype == torch.float64 else torch.float32


def kept(ratio: float, numel: int) -> int:
    """How many of `numel` elements a share of `ratio` is: at least one, if there is any."""
    return min(numel, max(1, round(ratio * numel)))


def _total(layout: Layout) -> int:
    return sum(dtype.itemsize * numel for dtype, numel in layout)


def _listed(kinds: Sequence[tuple[torch.dtype, tuple[int, ...]]]) -> str:
    texts = [f"{math.prod(shape)} {str(dtype).removeprefix('torch.')}" for dtype, shape in kinds]
    return " + ".join(texts) or "nothing"
