"""No compression: the tensor arrives bit for bit."""

from __future__ import annotations

from torch import Generator, Tensor

from shoal.compress._lossy import decode_dense, encode_dense
from shoal.compress._protocol import Codec, Packet
from shoal.utils.registry import NoOptions


class Dense:
    """One part: the elements in row-major order, in the tensor's dtype."""

    name = "none"
    unbiased = True
    lossless = True

    def __init__(self, options: NoOptions | None = None) -> None: ...

    def contraction(self, numel: int) -> float:
        return 1.0

    def nbytes(self, numel: int, itemsize: int) -> int:
        return numel * itemsize

    def encode(self, x: Tensor, generator: Generator | None = None) -> Packet:
        return encode_dense(x)

    def decode(self, packet: Packet, like: Tensor) -> Tensor:
        return decode_dense(packet, like)


def is_dense(codec: Codec) -> bool:
    """Whether `codec` sends tensors as they are, so that it can be bypassed. Other lossless codecs save bytes."""
    return isinstance(codec, Dense)


strategy = Dense
