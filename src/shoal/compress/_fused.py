"""Decides which tensors the fused CPU kernels handle, and offers the two operations that they fuse to every codec.

The torch code of each codec is the reference and the GPU path. The kernels write the same packets and decode to the
same bits; only the `rotated` encoder adds in another order, so a value may round to the neighbouring level.
"""

from __future__ import annotations

import warnings
from functools import cache
from types import ModuleType

import torch
from torch import Generator, Tensor

from shoal.compress._device import at_hand
from shoal.compress._protocol import Codec, Packet
from shoal.errors import Notice

LEAST = 1 << 16
"""The fewest elements that go to a kernel. A process that sees only smaller tensors never pays for loading Numba."""


def kernels_for(*tensors: Tensor, least: int | None = None) -> ModuleType | None:
    """The module of kernels if it can work on all of `tensors`: large, contiguous float32 on the CPU."""
    large = tensors[0].numel() >= (LEAST if least is None else least)
    usable = all(type(t) is Tensor and at_hand(t) and t.dtype == torch.float32 and t.is_contiguous() for t in tensors)
    return _load() if large and usable else None


@cache
def _load() -> ModuleType | None:
    try:
        from shoal.compress import _kernels
    except (ImportError, OSError) as error:  # Numba refuses a NumPy that is newer than itself
        warnings.warn(f"compression is slower without Numba, which does not load: {error}", Notice, stacklevel=2)
        return None
    return _kernels


def encode_with_error(
    codec: Codec, x: Tensor, carried: Tensor, error: Tensor, generator: Generator | None = None
) -> Packet:
    """Encode `x` + `carried`, and write to `error` what the packet lacks of that sum.

    All three are vectors of one size and dtype. `error` shares no memory with the others.
    """
    fused = getattr(codec, "encode_with_error", None)
    if fused is not None and (packet := fused(x, carried, error)) is not None:
        return packet
    packet = codec.encode(torch.add(x, carried, out=error), generator)
    if any(part.untyped_storage() is error.untyped_storage() for part in packet.parts):  # a custom codec may not copy
        packet = Packet(tuple(part.clone() for part in packet.parts))
    error.sub_(codec.decode(packet, error))
    return packet


def decode_into(codec: Codec, packet: Packet, out: Tensor, *, add: bool = False) -> None:
    """Write the decoded `packet` to `out`, or add it.

    Raises:
        ValueError: as `Codec.decode`; `out` is then unchanged.
    """
    fused = getattr(codec, "decode_into", None)
    if fused is None or not fused(packet, out, add=add):
        decoded = codec.decode(packet, out)
        out.add_(decoded) if add else out.copy_(decoded)
