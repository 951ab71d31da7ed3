"""The lossless codec returns every bit, stays within its bound, and never decompresses more than it expects."""

from __future__ import annotations

import tracemalloc
from compression import zstd

import pytest
import torch
from torch import Tensor

from shoal.compress import Packet, parse

CODEC = parse("zstd")


def bits(x: Tensor) -> Tensor:
    return x.flatten().clone(memory_format=torch.contiguous_format).view(torch.uint8)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_every_bit_arrives_within_the_bound(dtype: torch.dtype) -> None:
    generator = torch.Generator().manual_seed(0)
    noise = torch.randint(256, (4096 * dtype.itemsize,), dtype=torch.uint8, generator=generator).view(dtype)
    special = torch.tensor([torch.nan, torch.inf, -torch.inf, -0.0, torch.finfo(dtype).tiny / 4] * 99, dtype=dtype)
    normal = torch.randn(3, 50, 41, generator=generator).to(dtype)
    for x in (noise, special, normal, normal.transpose(0, 2), normal[0, :, 0], normal[0, 0, 0], normal[:0]):
        packet = CODEC.encode(x)
        found = CODEC.decode(packet, torch.empty(x.shape, dtype=dtype))
        assert found.shape == x.shape and found.dtype == dtype and torch.equal(bits(found), bits(x))
        assert packet.nbytes <= CODEC.nbytes(x.numel(), dtype.itemsize) == x.numel() * dtype.itemsize
    assert CODEC.encode(noise).nbytes == noise.nbytes and CODEC.encode(normal).nbytes < 0.92 * normal.nbytes


def test_frames_of_another_size_are_refused_without_being_expanded() -> None:
    like, huge = torch.zeros(1024), bytes(1 << 24)
    good, bomb = zstd.compress(bytes(4096)), zstd.compress(huge)
    stated = len(huge).to_bytes(4, "little")
    frames = {
        "too large": bomb,
        "understated": bomb.replace(stated, (4096).to_bytes(4, "little"), 1),
        "no size": zstd.compress(huge, options={zstd.CompressionParameter.content_size_flag: 0}),
        "too small": zstd.compress(bytes(4092)),
        "two frames": good + bomb,
        "cut": good[:-1],
        "text": b"not a frame",
        "empty": b"",
    }
    assert zstd.get_frame_info(frames["understated"]).decompressed_size == 4096
    tracemalloc.start()
    try:
        for frame in frames.values():
            with pytest.raises(ValueError, match="frame"):
                CODEC.decode(Packet((torch.tensor([*frame], dtype=torch.uint8),)), like)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_a_python_without_zstandard_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.compress.zstd.find_spec", lambda _: None)
    with pytest.raises(ValueError, match="built without Zstandard"):
        parse("zstd/7")
