"""What codecs do in another way on a GPU, where the host would have to wait for any value that it looks at.

On a CPU a look is free, and saves work. Both ways give the same packets, and what is decoded is the same, too; but a
packet that makes no sense is refused on a CPU, and NaN on a GPU, which whoever takes it refuses.
"""

from __future__ import annotations

import torch
from torch import Generator, Tensor

from shoal.utils.finite import finite


def at_hand(x: Tensor) -> bool:
    """Can values of `x` be looked at without waiting?"""
    return x.device.type == "cpu"


def checked(x: Tensor, *faults: tuple[Tensor, str]) -> Tensor:
    """`x`, which was made of a packet; each fault is a bool and what it means.

    Raises:
        ValueError: one of them is true, on a CPU.
    """
    if not at_hand(x):
        return x.masked_fill(torch.stack([wrong for wrong, _ in faults]).any(), torch.nan)
    for wrong, why in faults:
        if bool(wrong):
            raise ValueError(why)
    return x


def as_finite_as(x: Tensor, values: Tensor) -> Tensor:
    """`values`, which were made of `x`; all NaN if `x` is not finite."""
    if at_hand(x):
        return values if finite(x) else torch.full_like(values, torch.nan)
    return values.masked_fill(~x.isfinite().all(), torch.nan)


def seed_of(generator: Generator) -> int:
    """Drawn from `generator`, which is the host's."""
    return int(torch.randint(1 << 62, (1,), generator=generator))


def uniform(like: Tensor, generator: Generator) -> Tensor:
    """Numbers from 0 to 1 in the shape of `like`, drawn where that is: other ones on a GPU, from the same seed."""
    if generator.device.type != like.device.type:
        generator = Generator(like.device).manual_seed(seed_of(generator))
    return torch.rand(like.shape, dtype=like.dtype, device=like.device, generator=generator)


def sent(x: Tensor, device: torch.device) -> Tensor:
    """`x`, which the host has made, on `device`. The host does not wait for it."""
    return x if device.type == "cpu" else x.pin_memory().to(device, non_blocking=True)
