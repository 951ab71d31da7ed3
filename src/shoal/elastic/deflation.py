"""Lossless compression of float32 values in transit. It removes the zero bits of rounded values, and shortens the
exponents of any."""

from __future__ import annotations

import zlib

import numpy as np
import torch
from torch import Tensor


def deflated(raw: Tensor) -> Tensor:
    """The bytes `raw`, compressed for the case that they are rounded float32 values."""
    padded = np.pad(raw.numpy(), (0, -len(raw) % 4)).view("<u4")
    words = padded & 0x7FFFFF | padded << 1 & 0xFF000000 | padded >> 8 & 0x800000  # the exponent fills one byte
    stream = zlib.compressobj(strategy=zlib.Z_RLE)
    content = bytearray()
    for plane in words.astype("<u4").view(np.uint8).reshape(-1, 4).T:
        content += stream.compress(plane.tobytes())
        content += stream.flush(zlib.Z_BLOCK)  # each plane gets its own Huffman code
    content += stream.flush()
    return torch.frombuffer(content, dtype=torch.uint8)


def inflated(content: Tensor, nbytes: int) -> Tensor:
    """The `nbytes` bytes from which `deflated` made `content`.

    Raises:
        ValueError: it is damaged, or holds another number of bytes.
    """
    if nbytes < 1 or content.dtype != torch.uint8:
        raise ValueError("no compressed bytes")
    padded_bytes = nbytes + -nbytes % 4
    stream = zlib.decompressobj()
    try:
        planes = stream.decompress(content.cpu().numpy().tobytes(), padded_bytes + 1)
    except (zlib.error, OverflowError) as error:
        raise ValueError(f"damaged compressed bytes: {error}") from error
    if len(planes) != padded_bytes or not stream.eof:
        raise ValueError(f"compressed bytes that do not hold {nbytes}")
    words = np.stack(list(np.frombuffer(planes, np.uint8).reshape(4, -1)), axis=1).view("<u4")
    values = words & 0x7FFFFF | words >> 1 & 0x7F800000 | words << 8 & 0x80000000
    return torch.from_numpy(values.astype("<u4").view(np.uint8).reshape(-1)[:nbytes])
