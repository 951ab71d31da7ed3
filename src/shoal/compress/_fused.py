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
from shoal.compress._name import parse
from shoal.compress._protocol import Codec, Packet
from shoal.errors import Notice

LEAST = 1 << 16
"""The fewest elements of a tensor that goes to a kernel at once. Small jobs thus never pay for loading Numba."""
CUMULATIVE_FACTOR = 64
"""After this many times `LEAST` elements in all, tensors of any size go to the kernels."""

_elements_seen = 0


def kernels_for(*tensors: Tensor, least: int | None = None) -> ModuleType | None:
    """The module of kernels if it can work on all of `tensors`, contiguous float32 on the CPU, and is worth loading.

    Args:
        least: a fixed minimum size, for a kernel whose results may differ from the reference's.
    """
    global _elements_seen  # noqa: PLW0603 - it decides only the speed
    if not all(type(t) is Tensor and at_hand(t) and t.dtype == torch.float32 and t.is_contiguous() for t in tensors):
        return None
    numel = tensors[0].numel()
    if least is None:
        _elements_seen += numel
        least = LEAST if _elements_seen < CUMULATIVE_FACTOR * LEAST else 1
    return _load() if numel >= least else None


def load_kernels(numel: int) -> None:
    """Load the kernels now if a model of `numel` trained elements will use them, so that no step waits for that."""
    if numel >= LEAST:
        codec = parse("int8")
        values = torch.zeros(LEAST)
        codec.decode(codec.encode(values), values)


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
