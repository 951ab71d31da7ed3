"""Sums the gradients of linear layers by sending their factors instead of the gradients.

The gradient of a weight [out, in] is ``gᵀ x``, for inputs x [rows, in] and output gradients g [rows, out]. With few
rows the factors are much smaller than their product. They are all-gathered around a ring, and each owner multiplies
them in peer order. The method is lossless.

Source: sufficient factor broadcasting, as Poseidon (Zhang et al., 2015) and TAG (Zhang et al., 2023) use it.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Peer, Tag, Work, World, dense, only_bytes


async def sum_by_factors(world: World, block: Block, t: int) -> None:
    """Replace `Block.wire` by its sum over the owners. The bucket's spec must have `rows`.

    Raises:
        PeerLost, Late: as `World.send` and `World.recv`.
        BadMessage: a peer's factors have another size.
    """
    peers, width = block.owners.peers, sum(_widths(block))
    at, n, item = peers.index(world.me), len(peers), block.wire.element_size()
    sizes = {peer: rows * width + _tail(block) for peer, rows in zip(peers, block.spec.rows, strict=True)}
    packing = Work("factors", touched_bytes=2.0 * item * sizes[world.me], lane="update")
    known = {world.me: await world.run(partial(_packed, block), packing, timing=block.wire)}
    for turn in range(n - 1):
        tag, goes, comes = Tag("reduce", t, (*block.key, turn)), peers[at - turn], peers[at - turn - 1]
        body = dense(known[goes]) if world.numeric else only_bytes(item * sizes[goes])
        send = world.spawn(world.send(peers[(at + 1) % n], tag, body), tag.kind)
        message = await world.recv(tag, source=peers[at - 1])
        if world.numeric:
            known[comes] = message.one(block.wire[:1].expand(sizes[comes]), finite=False)
        await send
    flops, touched = 2.0 * sum(block.spec.rows) * block.numel, block.wire_nbytes + item * sum(sizes.values())
    await world.run(partial(_multiply, block, known), Work("reduce", flops=flops, touched_bytes=touched, lane="update"))


def _widths(block: Block) -> list[int]:
    """Column widths of a row of factors: the input shared by the bucket's layers, then each layer's output."""
    return [block.spec.slices[0].shape[1], *(piece.shape[0] for piece in block.spec.slices)]


def _tail(block: Block) -> int:
    """The number of values that follow the gradient in `Block.wire`."""
    return len(block.wire) - block.numel


def _packed(block: Block) -> Tensor:
    """Take the recorded factors from `block`, and flatten them row by row, followed by the tail."""
    noted = block.take_factors()
    columns = [torch.cat([x for x, _ in noted[0]]), *(torch.cat([g for _, g in own]) for own in noted)]
    rows = torch.cat([column.to(block.wire) for column in columns], dim=1)
    return torch.cat([rows.flatten(), block.wire[block.numel :]])


def _multiply(block: Block, known: Mapping[Peer, Tensor]) -> None:
    widths, tail = _widths(block), _tail(block)
    parts = [known[peer] for peer in block.owners.peers]
    x, *made = torch.cat([part[:-tail] for part in parts]).view(-1, sum(widths)).split(widths, dim=1)
    for (_, gradient), g in zip(block.pieces(block.g), made, strict=True):
        gradient.copy_(g.t() @ x)
    block.wire[block.numel :] = torch.stack([part[-tail:] for part in parts]).sum(0)
