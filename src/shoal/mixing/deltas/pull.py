"""Under Muon and outer momentum, a member's embedding and head lose a small share of their own progress in each step.

AdamW trains these at high rates, and each of their rows sees few of a member's tokens, so much of that progress is
noise. The pull keeps the members closer together, as the proximal term of FedProx does. In plain torch it lowered the
loss of eight members by 0.02 (0.1 M parameters, a period of 16, two seeds). Pulling Muon's own matrices gained nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from shoal.core.state import Block
from shoal.mixing.deltas.flat_range import FlatRange

RATE = 0.03
TUNED_PERIOD = 16
"""The share per step. A longer period than this loses no more in total."""


def pull_rate(period: int) -> float:
    return RATE * min(1.0, TUNED_PERIOD / period)


def has_muon(blocks: Sequence[Block]) -> bool:
    return any(block.stepper.orthogonalised for block in blocks if block.stepper is not None)


def adam_matrices(blocks: Sequence[Block], dtype: torch.dtype) -> list[FlatRange]:
    """The slabs of the matrices that Muon leaves to AdamW; none with another optimizer."""
    if not has_muon(blocks):
        return []
    ranges = list[FlatRange]()
    offset = 0
    for block in blocks:
        for start, piece in zip(block.layout.starts, block.spec.slices, strict=False):
            if len(piece.shape) == 2 and block.stepper is not None and start not in block.stepper.orthogonalised:
                ranges.append(FlatRange(blocks, offset + start, offset + start + piece.numel, dtype))
        offset += block.numel
    return [slab for each in ranges if each.numel for _, slab in each.slabs()]
