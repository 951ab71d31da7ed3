"""The interface of a codec."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from torch import Generator, Tensor


@dataclass(frozen=True, slots=True)
class Packet:
    """An encoded tensor, as contiguous parts. Its `nbytes` is at most what the codec's `nbytes` predicts."""

    parts: tuple[Tensor, ...]

    @property
    def nbytes(self) -> int:
        return sum(part.numel() * part.element_size() for part in self.parts)


class Codec(Protocol):
    """Constructed from its strategy's ``Options``: ``strategy(options)``. Stateless.

    Attributes:
        name: the codec with its options, such as ``"top-k/0.01"``. Every message carries it, and the receiver
            reconstructs the codec with `compress.parse`.
        unbiased: whether the decoded tensor equals the input in expectation.
        lossless: whether the decoded tensor is bit-identical to the input.
    """

    name: str
    unbiased: bool
    lossless: bool

    def contraction(self, numel: int) -> float:
        """δ with ``E‖x − C(x)‖² ≤ (1 − δ) ‖x‖²``; 1 for lossless codecs, 0 where there is no such bound."""
        ...

    def nbytes(self, numel: int, itemsize: int) -> int:
        """What `numel` elements of `itemsize` bytes cost on the wire: exactly for a lossy codec, and at most for a
        lossless one, whose packets depend on their content."""
        ...

    def encode(self, x: Tensor, generator: Generator | None = None) -> Packet:
        """`x` may have any shape, strides, and floating-point dtype; non-finite elements must stay visible.

        Args:
            generator: for random codecs.
        """
        ...

    def decode(self, packet: Packet, like: Tensor) -> Tensor:
        """A new tensor of `like`'s shape, dtype and device.

        Raises:
            ValueError: the packet, which may come from a peer, is not valid for this codec and such a tensor.
        """
        ...
