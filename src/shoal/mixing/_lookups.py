"""Sums the lookups' rows of a tied embedding whose dense gradient was sent early (`shoal.core.state.lookups`).

Every contributor sends its rows to all owners, uncompressed, and each adds them in peer order.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch

from shoal.core.plan import BlockSpec
from shoal.core.state import Block
from shoal.core.world import Message, Peer, Tag, Task, Work, World, dense, only_bytes
from shoal.errors import BadMessage
from shoal.mixing._spares import Spares

LOOKUPS = "lookups"
LARGEST_SHARE = 0.5
"""The head's gradient is sent early only if the rows of all contributors take at most this share of its bytes."""


def lookup_bytes(spec: BlockSpec) -> int:
    """The most bytes that one contributor's rows take."""
    return 0 if spec.head is None else spec.head.rows * (4 * spec.slices[0].shape[1] + 8)


def sends_head_early(spec: BlockSpec, encoded_bytes: int, contributors: int) -> bool:
    """Whether sending the head's gradient early pays, for a bucket of `encoded_bytes`."""
    return contributors > 1 and 0 < contributors * lookup_bytes(spec) <= LARGEST_SHARE * encoded_bytes


async def add_lookups(world: World, block: Block, t: int, spares: Spares, head_sum: Task[torch.Tensor]) -> None:
    """Add the rows of all contributors to the gradient of `block`, once `head_sum` has summed the rest."""
    peers = spares.contributors(block)
    tag = Tag(LOOKUPS, t, block.key)
    body = only_bytes(lookup_bytes(block.spec)) if block.lookups is None else dense(*block.lookups)
    block.lookups = None
    sends: list[Task[None]] = []
    if world.me in peers:
        sends = [world.spawn(world.send(peer, tag, body), LOOKUPS) for peer in peers if peer != world.me]
        spares.forward(block, tag, body)

    async def part_of(peer: Peer) -> Message:
        return Message(peer, tag, body) if peer == world.me else await world.recv(tag, source=peer)

    parts = [await part_of(peer) for peer in peers]
    await head_sum
    work = Work(LOOKUPS, touched_bytes=3.0 * sum(part.body.nbytes for part in parts), lane="update")
    await world.run(partial(_add, block, parts), work)
    for send in sends:
        await send


def _add(block: Block, parts: Sequence[Message]) -> None:
    table = block.gradient_of(0)
    for part in parts:
        if not _are_rows(part.body.tensors, table):
            raise BadMessage(part.source, part.tag.step, f"{LOOKUPS}: not rows of {block.spec.slices[0].name}")
        ids, rows = (tensor.to(table.device) for tensor in part.body.tensors)
        table.index_add_(0, ids, rows)


def _are_rows(tensors: Sequence[torch.Tensor], table: torch.Tensor) -> bool:
    """Whether `tensors` are ascending indices into `table`, and a row for each."""
    if len(tensors) != 2:
        return False
    ids, rows = tensors
    if ids.ndim != 1 or (ids.dtype, rows.dtype, rows.shape) != (torch.int64, table.dtype, (len(ids), table.shape[1])):
        return False
    return bool(((ids >= 0) & (ids < len(table))).all() and (ids.diff() > 0).all())
