"""Lossless compression: Zstandard on the byte planes of the elements.

Signs and exponents compress well and mantissas hardly at all, so dense float32 tensors shrink by about a seventh.
Sparse tensors, and those that were computed in 16 bits, shrink far more. It runs on the CPU.

A packet's size depends on its content, but never exceeds the tensor's. Planning and timing-only simulation assume that
bound, so they predict no gain; runs and numerical simulations count the bytes that are sent.

It takes the place of MPC (Yang, Mukka, Hesaaraki and Burtscher, IEEE Cluster 2015), which needs a GPU library.
"""

from __future__ import annotations

from importlib.util import find_spec
from typing import Self

import numpy as np
import torch
from pydantic import Field, model_validator
from torch import Generator, Tensor

from shoal.compress._lossy import CodecOptions, decode_dense, encode_dense
from shoal.compress._protocol import Packet
from shoal.utils.units import WrongValueError


class Options(CodecOptions):
    level: int = Field(
        default=1, ge=1, le=19, description="Zstandard's level. Higher ones are much slower and gain little."
    )

    @model_validator(mode="after")
    def _is_installed(self) -> Self:
        if find_spec("_zstd") is None:
            raise WrongValueError("this Python was built without Zstandard", "use one that has compression.zstd")
        return self


class Zstd:
    """One part: a Zstandard frame as bytes, or the elements themselves if the frame would not be smaller."""

    unbiased = True
    lossless = True

    def __init__(self, options: Options | None = None) -> None:
        self.level = (options or Options()).level
        self.name = f"zstd/{self.level}"

    def contraction(self, numel: int) -> float:
        return 1.0

    def nbytes(self, numel: int, itemsize: int) -> int:
        """An upper bound."""
        return numel * itemsize

    def encode(self, x: Tensor, generator: Generator | None = None) -> Packet:
        from compression import zstd

        if not x.is_floating_point():
            raise ValueError(f"{self.name} encodes floating-point tensors, not {x.dtype}")
        if x.numel() <= 1:
            return encode_dense(x)
        raw = x.detach().reshape(-1).cpu().contiguous().view(torch.uint8).numpy()
        stream, frame = zstd.ZstdCompressor(level=self.level), bytearray()
        stream.set_pledged_input_size(raw.size)
        for plane in raw.reshape(-1, x.element_size()).T:
            frame += stream.compress(plane.tobytes(), stream.FLUSH_BLOCK)  # each plane gets its own entropy tables
        frame += stream.flush()
        return Packet((torch.frombuffer(frame, dtype=torch.uint8),)) if len(frame) < raw.size else encode_dense(x)

    def decode(self, packet: Packet, like: Tensor) -> Tensor:
        if [(part.dtype, part.ndim) for part in packet.parts] != [(torch.uint8, 1)] or like.numel() <= 1:
            return decode_dense(packet, like)
        raw = _decompress(packet.parts[0].cpu().contiguous().numpy().data, like.numel() * like.element_size())
        elements = np.stack(list(np.frombuffer(raw, np.uint8).reshape(like.element_size(), -1)), axis=1)
        return torch.from_numpy(elements).view(like.dtype).view(like.shape).to(like.device)


def _decompress(frame: memoryview, nbytes: int) -> bytes:
    """Exactly `nbytes`. A frame that holds more than its header states is not expanded any further.

    Raises:
        ValueError: the frame is damaged, or states another size or none.
    """
    from compression import zstd

    try:
        stated = zstd.get_frame_info(frame).decompressed_size
        if stated != nbytes:
            raise ValueError(f"a frame that states {'no size' if stated is None else f'{stated} bytes'}, not {nbytes}")
        stream = zstd.ZstdDecompressor()
        raw = stream.decompress(frame, max_length=nbytes + 1)
    except zstd.ZstdError as error:
        raise ValueError(f"a damaged frame: {error}") from error
    if len(raw) != nbytes or not stream.eof or stream.unused_data:
        raise ValueError(f"a damaged frame: it does not end after {nbytes} bytes")
    return raw


strategy = Zstd
