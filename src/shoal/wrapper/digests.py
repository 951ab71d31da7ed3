"""Finds the tensors that differ between processes, without sending or copying them."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from functools import cache

import torch
from torch import Tensor

from shoal.core.decisions import decide_at_leader
from shoal.core.world import Tag
from shoal.tensors.storage import byte_view, pieces, plain
from shoal.wrapper.background import Background

CHUNK_WORDS = 1 << 17
_CARRY = 0x2545F4914F6CDD1D  # odd, so that no bit of an earlier chunk is lost


def digest(tensor: Tensor) -> int:
    """A 64-bit hash of the tensor's bits and their positions, computed on its device. Not cryptographic."""
    total = torch.tensor(tensor.numel(), device=tensor.device)
    for piece in pieces(tensor):
        if not piece.numel():
            continue
        raw = byte_view(plain(piece).contiguous())
        for chunk in raw.split(4 * CHUNK_WORDS):
            aligned = chunk.clone() if chunk.storage_offset() % 4 else chunk
            words = torch.cat([aligned, chunk.new_zeros(-len(chunk) % 4)]) if len(chunk) % 4 else aligned
            wide = words.view(torch.int32).long()
            total = total * _CARRY + wide.mul_(_multipliers(wide.device)[: len(wide)]).sum()
    return int(total)


@cache
def _multipliers(device: torch.device) -> Tensor:
    """Odd pseudo-random numbers that are the same on every machine."""
    raw = bytearray(hashlib.shake_128(b"digest").digest(8 * CHUNK_WORDS))
    return (torch.frombuffer(raw, dtype=torch.int64) | 1).to(device)


def differing(background: Background, tensors: Mapping[str, Tensor]) -> set[str]:
    """The names whose tensors are not bit-identical in all processes. Collective."""
    if len(background.world.peers) == 1:
        return set()
    return differing_values(background, {name: digest(tensor) for name, tensor in tensors.items()})


def differing_values(background: Background, values: Mapping[str, int | str]) -> set[str]:
    """The names that some process lacks, or has another value for. Collective."""
    world = background.world

    def decide(reports: Sequence[Mapping[str, int | str]]) -> dict[str, list[str]]:
        names = {name for report in reports for name in report}
        return {"names": [name for name in names if len({report.get(name) for report in reports}) > 1]}

    return set(background.call(decide_at_leader(world, world.peers, Tag("digests"), {**values}, decide))["names"])


def anywhere(background: Background, here: bool) -> bool:
    """Whether `here` is true in any process. Collective."""
    world = background.world

    def decide(reports: Sequence[Mapping[str, bool]]) -> dict[str, bool]:
        return {"value": any(report["value"] for report in reports)}

    return background.call(decide_at_leader(world, world.peers, Tag("anywhere"), {"value": here}, decide))["value"]
