"""Sums the gradients of linear layers by sending their factors instead of the gradients.

The gradient of a weight [out, in] is ``gᵀ x``, for inputs x [rows, in] and output gradients g [rows, out]. With few
rows the factors are much smaller than their product. They are all-gathered around a ring, and each owner multiplies
them in peer order. The method is lossless.

Source: sufficient factor broadcasting, as Poseidon (Zhang et al., 2015) and TAG (Zhang et al., 2023) use it.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import chain

import torch
from torch import Tensor

from shoal.core.plan import split
from shoal.core.state import Block
from shoal.core.world import Peer, Tag, Work, World, dense, only_bytes


async def sum_by_factors(
    world: World, block: Block, t: int, *, otherwise: Callable[[], Awaitable[object]] | None = None
) -> None:
    """Replace `Block.wire` by its sum over the owners. The bucket's spec must have `rows`.

    Args:
        otherwise: makes each owner check that its factors multiply to its gradient. If any owner's do not, all call
            this to sum `Block.wire` instead.

    Raises:
        PeerLost, Late: as `World.send` and `World.recv`.
        BadMessage: a peer's factors have another width.
    """
    peers = block.owners.peers
    width = sum(_widths(block))
    planned = block.spec.rows
    at = peers.index(world.me)
    n = len(peers)
    item = block.wire.element_size()
    verify = otherwise is not None
    if n == 1 and verify:
        await world.run(block.take_factors, Work("factors", lane="update"))
        return
    rows = dict(zip(peers, planned, strict=True)) if len(planned) == n else split(sum(planned), peers)
    sizes = {peer: rows[peer] * width + _tail(block) for peer in peers}  # as planned; a step may have other rows
    packing = Work("factors", touched_bytes=2.0 * item * sizes[world.me] + verify * block.wire_nbytes, lane="update")
    known = {world.me: await world.run(partial(_packed, block, verify), packing, timing=block.wire)}
    for turn in range(n - 1):
        tag = Tag("reduce", t, (*block.key, turn))
        outgoing = peers[at - turn]
        incoming = peers[at - turn - 1]
        body = dense(known[outgoing]) if world.numeric else only_bytes(item * sizes[outgoing])
        send = world.spawn(world.send(peers[(at + 1) % n], tag, body), tag.kind)
        message = await world.recv(tag, source=peers[at - 1])
        if world.numeric:
            received = sum(tensor.numel() for tensor in message.body.tensors)
            valid = (verify and not received) or (received >= _tail(block) and (received - _tail(block)) % width == 0)
            known[incoming] = message.one(block.wire[:1].expand(received if valid else sizes[incoming]), finite=False)
        await send
    if otherwise is not None and not all(map(len, known.values())):
        await otherwise()
        return
    flops = 2.0 * sum(planned) * block.numel
    touched = block.wire_nbytes + item * sum(sizes.values())
    await world.run(partial(_multiply, block, known), Work("reduce", flops=flops, touched_bytes=touched, lane="update"))


def _widths(block: Block) -> list[int]:
    """Column widths of a row of factors: the input shared by the bucket's layers, then each layer's output."""
    return [block.spec.slices[0].shape[1], *(piece.shape[0] for piece in block.spec.slices)]


def _tail(block: Block) -> int:
    """The number of values that follow the gradient in `Block.wire`."""
    return len(block.wire) - block.numel


def _packed(block: Block, verify: bool) -> Tensor:
    """Take the recorded factors from `block`, and flatten them row by row, followed by the tail. Empty if they fail
    the check."""
    noted = block.take_factors()
    tail = block.wire[block.numel :]
    if verify and not all(_is_product(g, own) for (_, g), own in zip(block.pieces(block.g), noted, strict=True)):
        return tail.new_zeros(0)
    if not noted[0]:  # a worker without samples
        return tail.clone()
    columns = [torch.cat([x for x, _ in noted[0]]), *(torch.cat([g for _, g in own]) for own in noted)]
    rows = torch.cat([column.to(block.wire) for column in columns], dim=1)
    return torch.cat([rows.flatten(), tail])


def _is_product(gradient: Tensor, factors: Sequence[tuple[Tensor, Tensor]]) -> bool:
    """Whether `gradient` is the sum of ``gᵀ x``, judged by one product with a vector (Freivalds' check)."""
    vector = torch.arange(1, gradient.shape[1] + 1).to(gradient).square_().sin_()
    expected = gradient @ vector
    error = expected - sum(g.to(gradient).t() @ (x.to(gradient) @ vector) for x, g in factors)
    eps = max(torch.finfo(each.dtype).eps for each in (gradient, *chain(*factors)))
    return bool(error.norm() <= math.sqrt(eps) * expected.norm() < math.inf)


def _multiply(block: Block, known: Mapping[Peer, Tensor]) -> None:
    widths = _widths(block)
    tail = _tail(block)
    parts = [known[peer] for peer in block.owners.peers]
    x, *made = torch.cat([part[:-tail] for part in parts]).view(-1, sum(widths)).split(widths, dim=1)
    for (_, gradient), g in zip(block.pieces(block.g), made, strict=True):
        gradient.copy_(g.t() @ x)
    block.wire[block.numel :] = torch.stack([part[-tail:] for part in parts]).sum(0)
