"""Helpers that let codecs avoid host synchronisation on a GPU.

On a CPU, reading a value is free and can save work. Both paths produce the same packets and decoded tensors. A
malformed packet raises on a CPU, but decodes to NaN on a GPU, which the receiver then rejects.
"""

from __future__ import annotations

import torch
from torch import Generator, Tensor

from shoal.devices.gpu import has_streams
from shoal.tensors.finite import finite


def at_hand(x: Tensor) -> bool:
    """Whether values of `x` can be read without synchronising."""
    return x.device.type == "cpu"


def checked(x: Tensor, *faults: tuple[Tensor, str]) -> Tensor:
    """`x`, decoded from a packet; on a GPU, NaN if any fault holds. Each fault is a boolean and its message.

    Raises:
        ValueError: a fault holds, on a CPU.
    """
    if not at_hand(x):
        return x.masked_fill(torch.stack([wrong for wrong, _ in faults]).any(), torch.nan)
    for wrong, why in faults:
        if bool(wrong):
            raise ValueError(why)
    return x


def propagate_nan(x: Tensor, values: Tensor) -> Tensor:
    """`values`, or all NaN if `x` is not finite."""
    if at_hand(x):
        return values if finite(x) else torch.full_like(values, torch.nan)
    return values.masked_fill(~x.isfinite().all(), torch.nan)


def seed_of(generator: Generator) -> int:
    """Draw a seed from the host's `generator`."""
    return int(torch.randint(1 << 62, (1,), generator=generator))


def uniform(like: Tensor, generator: Generator) -> Tensor:
    """Uniform samples in [0, 1) with the shape and device of `like`. A GPU may draw other values from the seed."""
    if not has_streams(like.device):
        return torch.rand(like.shape, dtype=like.dtype, generator=generator).to(like.device)
    if generator.device.type != like.device.type:
        generator = Generator(like.device).manual_seed(seed_of(generator))
    return torch.rand(like.shape, dtype=like.dtype, device=like.device, generator=generator)
