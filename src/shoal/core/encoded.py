"""Message payloads of compressed tensors."""

from __future__ import annotations

from torch import Generator, Tensor

from shoal.compress import Codec
from shoal.core.world import Payload


def encode(codec: Codec, x: Tensor, generator: Generator | None = None) -> Payload:
    """Compress `x` into a payload. Call it inside a computation."""
    packet = codec.encode(x, generator)
    return Payload(packet.parts, packet.nbytes, codec.name)
