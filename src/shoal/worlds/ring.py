"""Ring all-reduce over point-to-point messages: reduce-scatter, then all-gather.

The vector is cut into n chunks. Chunk c starts at peer c and travels once around the ring; each peer adds its own part,
so the sum is ``((x[c] + x[c+1]) + x[c+2]) + ...`` whatever arrives first: the bits depend on the order of the peers
alone. A second round distributes the finished chunks. Each peer sends 2(n-1) chunks, which is the least any all-reduce
can send (Patarasuk and Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations", 2009).

Two peers would send each other one half in each round. They send the whole vector at once instead: as many bytes, the
same bits, and one latency instead of two.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from shoal.core.world import Message, Payload, Peer, Tag, Work, World, chunks


def chunk_nbytes(numel: int, n: int, nbytes: int) -> list[int]:
    """What each chunk costs on the wire when the whole vector costs `nbytes`."""
    if numel == 0:
        return [cut.stop - cut.start for cut in chunks(nbytes, n)]
    return [cut.stop * nbytes // numel - cut.start * nbytes // numel for cut in chunks(numel, n)]


async def ring_all_reduce(
    world: World, x: Tensor, peers: Sequence[Peer], tag: Tag, *, nbytes: int | None = None
) -> None:
    """Replace `x` by its sum over `peers`, in place. All peers call this with the same peers, tag, shape and dtype.

    Additions run on the lane ``"serve"``. In timing mode only byte counts travel and `x` is left alone.

    Args:
        nbytes: what `x` costs on the wire; its own size by default.

    Raises:
        ValueError: this peer is not among `peers`, or one is named twice.
        PeerLost, Late: as `World.send` and `World.recv`.
        BadMessage: a peer sent a chunk of another shape or dtype.
    """
    n = len(peers)
    me = position(peers, world.me)
    if n == 1:
        return
    to = peers[(me + 1) % n]
    source = peers[me - 1]
    costs = chunk_nbytes(x.numel(), n, x.numel() * x.element_size() if nbytes is None else nbytes)
    flat = x.detach().reshape(-1)
    if n == 2:
        await _swap(world, x, flat, to, tag, sum(costs))
        return
    own = [flat[cut] for cut in chunks(x.numel(), n)]
    done: dict[int, Tensor] = {}
    out = own[me]
    sending = None
    for k in range(2 * (n - 1)):
        body = Payload((out,), costs[(me - k) % n])
        if sending is not None:
            await sending  # one chunk at a time: the next would only share the link with it
        step_tag = Tag(tag.kind, tag.step, (*tag.part, "ring", k))
        sending = world.spawn(world.send(to, step_tag, body), f"ring {tag.kind} {k}")
        message = await world.recv(step_tag, source=source)
        chunk = (me - k - 1) % n
        if k < n - 1:
            work = Work("reduce", touched_bytes=3.0 * costs[chunk], lane="serve")
            out = await world.run(partial(_add, message, own[chunk]), work, timing=own[chunk])
        elif world.numeric:
            out = message.one(own[chunk], finite=False)
        if k >= n - 2:
            done[chunk] = out
    # The last send continues in the background, since it borrows no part of `x`. Yield once so that it starts and its
    # bytes are counted.
    await world.sleep(0.0)
    await world.run(partial(_write, x, done, n), Work("reduce", touched_bytes=2.0 * sum(costs), lane="serve"))


async def _swap(world: World, x: Tensor, flat: Tensor, other: Peer, tag: Tag, nbytes: int) -> None:
    """All-reduce of two peers: each sends its whole vector, and adds the other's once its own has left."""
    both = Tag(tag.kind, tag.step, (*tag.part, "ring", 0))
    sending = world.spawn(world.send(other, both, Payload((flat,), nbytes)), f"ring {tag.kind}")
    message = await world.recv(both, source=other)
    await sending
    work = Work("reduce", touched_bytes=3.0 * nbytes, lane="serve")
    await world.run(partial(_add_to, x, flat, message), work)


def position(peers: Sequence[Peer], me: Peer) -> int:
    """The rank of `me` in the ring.

    Raises:
        ValueError: `me` is not among `peers`, or one is named twice.
    """
    if len(set(peers)) != len(peers) or me not in peers:
        raise ValueError(f"a collective of {me!r} needs distinct peers with {me!r} among them, got {list(peers)}")
    return list(peers).index(me)


def ring_sum(tensors: Sequence[Tensor]) -> Tensor:
    """The sum that `ring_all_reduce` leaves with every peer, to the bit, from all peers' inputs in ring order.

    Inputs have one shape and dtype; none is written. The result has their shape and is contiguous.
    """
    n = len(tensors)
    first = tensors[0]
    out = torch.empty(first.shape, dtype=first.dtype, device=first.device)
    total = out.view(-1)
    parts = [tensor.detach().reshape(-1) for tensor in tensors]
    cuts = chunks(first.numel(), n)
    # Chunk c adds peers c, c+1, ..., n-1 and then 0, ..., c-1. So a first round over peers adds peer p to all chunks
    # up to p, and a second one to all chunks after p: long stretches instead of n² short ones.
    for part, cut in zip(parts, cuts, strict=True):
        total[: cut.start].add_(part[: cut.start])
        total[cut].copy_(part[cut])
    for part, cut in zip(parts[:-1], cuts[:-1], strict=True):
        total[cut.stop :].add_(part[cut.stop :])
    return out


def _add(message: Message, own: Tensor) -> Tensor:
    """Add the local chunk into the received one, so that no part of `x` is written while it is being sent."""
    return message.one(own, finite=False).add_(own)


def _add_to(x: Tensor, flat: Tensor, message: Message) -> None:
    flat.add_(message.one(flat, finite=False))
    _bring_home(x, flat)


def _write(x: Tensor, sums: dict[int, Tensor], n: int) -> None:
    flat = x.detach().reshape(-1)
    for c, cut in enumerate(chunks(x.numel(), n)):
        flat[cut].copy_(sums[c])
    _bring_home(x, flat)


def _bring_home(x: Tensor, flat: Tensor) -> None:
    if flat.data_ptr() != x.data_ptr():  # `x` is not contiguous, so `flat` is a copy
        x.detach().copy_(flat.reshape(x.shape))
