"""All-reduce in two hops: a direct reduce-scatter followed by a direct all-gather.

The vector is split into one chunk per peer. Each peer sends every chunk to its owner, which adds them in peer order and
broadcasts the sum. A peer sends 2 (n - 1)/n of the vector, as in a ring, but waits for two latencies instead of
2 (n - 1). Unlike in a ring, an element's rounding does not depend on its position or on the vector's length.

With a codec, each element is encoded twice whatever the number of peers, and a large sum is pipelined in pieces. Error
feedback adds each encoding's error to the same peer's next message, so results plus residuals sum to the inputs.

Sources: Tang, Yu, Lian, Zhang and Liu, "DoubleSqueeze: Parallel Stochastic Gradient Descent with Double-pass
Error-Compensated Compression", ICML 2019; for the chunked form, Tang et al., "1-bit Adam", ICML 2021.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial

import torch
from torch import Tensor

from shoal.compress import Codec
from shoal.core.state import Block
from shoal.core.world import Key, Message, Payload, Peer, Tag, Task, Work, World, chunks, dense
from shoal.mixing._encoding import BucketCodec, split_tail, with_tail
from shoal.mixing._guard import Guard
from shoal.mixing._residuals import Residuals, step_number
from shoal.mixing._spares import Spares
from shoal.tensors.finite import finite

WORKER_RESIDUAL = "error.worker"
SERVER_RESIDUAL = "error.server"
"""State keys of the residuals [numel] of the first hop and, within this peer's own chunk, of the second."""

PendingSends = dict[tuple[str, Peer], Task[None]]
"""(hop, peer) → the latest send to that peer."""

Send = Callable[[Peer, Tag, Payload], Awaitable[None]]

PIECES = 4
LEAST_PIECE = 1 << 14
"""The most pieces per sum, and the fewest elements of a chunk per piece."""

Clean = Callable[[Block, Tensor], object]
"""Zeroes the elements of a vector [numel] that a codec must not fill, such as padding."""


async def two_hops(
    world: World,
    peers: Sequence[Peer],
    tag: Tag,
    mine: Sequence[Payload],
    add: Callable[[Sequence[Message]], Awaitable[Payload]],
    pending: PendingSends,
    send: Send | None = None,
) -> Sequence[Message]:
    """The sum of each chunk, in the order of `peers`, which include this worker.

    Args:
        mine: this worker's contribution to each chunk.
        add: sums the contributions to this worker's own chunk, given in the order of `peers`.
        pending: pending sends; sends to one peer on the same hop go in sequence.
        send: replaces `World.send`.

    Raises:
        PeerLost, Late: as `World.send` and `World.recv`.
    """

    async def send_after(before: Task[None] | None, peer: Peer, hop_tag: Tag, body: Payload) -> None:
        if before is not None:
            await before
        await (send or world.send)(peer, hop_tag, body)

    async def swap(hop: str, bodies: Sequence[Payload]) -> list[Message]:
        hop_tag = Tag(tag.kind, tag.step, (*tag.part, hop))
        for peer, body in zip(peers, bodies, strict=True):
            if peer != world.me:
                pending[hop, peer] = world.spawn(send_after(pending.get((hop, peer)), peer, hop_tag, body), tag.kind)
        own = bodies[peers.index(world.me)]
        return [Message(p, hop_tag, own) if p == world.me else await world.recv(hop_tag, source=p) for p in peers]

    total = await add(await swap("up", mine))
    return await swap("down", [total] * len(peers))


async def ordered_sum(
    world: World, x: Tensor, peers: Sequence[Peer], tag: Tag, *, guard: Guard | None = None, send: Send | None = None
) -> None:
    """Replace the vector `x` in place by its exact sum over the sorted `peers`, which include this worker.

    `x` must not be written meanwhile. With an active `guard`, chunk owners exclude unusable contributions.

    In timing mode `x` may be a meta tensor.

    Raises:
        PeerLost, Late: as `World.send` and `World.recv`.
        BadMessage: a peer sent a chunk of another shape or dtype.
    """
    if len(peers) == 1:
        return
    cuts = chunks(x.numel(), len(peers))
    own = x[cuts[peers.index(world.me)]]
    work = Work(tag.kind, touched_bytes=2.0 * x.numel() * x.element_size(), lane="serve")

    async def add(parts: Sequence[Message]) -> Payload:
        return dense(await world.run(partial(_added, own, parts, guard), work, timing=own))

    pending: PendingSends = {}
    sums = await two_hops(world, peers, tag, [dense(x[cut]) for cut in cuts], add, pending, send)
    for sending in pending.values():  # `x` may be written now
        await sending
    await world.run(partial(_write, x, cuts, sums), work)


def _added(like: Tensor, parts: Sequence[Message], guard: Guard | None) -> Tensor:
    total = torch.zeros_like(like)
    reads = {part.source: partial(part.one, like, finite=False) for part in parts}
    if guard is not None and guard.on:
        for part in guard.finite(parts[0].tag.step, reads).values():
            total.add_(part)
        return total
    for read in reads.values():
        total.add_(read())
    return total


def _write(x: Tensor, cuts: Sequence[slice], sums: Sequence[Message]) -> None:
    for cut, total in zip(cuts, sums, strict=True):
        x[cut] = total.one(x[cut], finite=False)


def clear_padding(block: Block, vector: Tensor) -> None:
    block.layout.clear_padding(vector)


class CompressedSum:
    """A two-hop sum in a codec.

    Args:
        feedback: keep error-feedback residuals in the bucket's `mixing_state`; ignored for lossless codecs.
        clean: applied to residuals and results, because some codecs turn zeros into other values.
        number: numbers each sum; see `Residuals`.
        spares: owners that contribute nothing and are sent the result.
        followers: owners that take no part, because another device of their machine stands for them.
    """

    def __init__(
        self,
        world: World,
        codec: Codec,
        *,
        feedback: bool,
        clean: Clean = clear_padding,
        number: Callable[[Block, int], int] = step_number,
        spares: Spares | None = None,
        followers: Collection[Peer] = (),
    ) -> None:
        self._followers = followers
        self._spares = spares or Spares(world, (), window=0)
        self._world = world
        self._coded = BucketCodec(world, codec)
        self._clean = clean
        self._residuals = Residuals(world, number)
        self._feedback = feedback and not codec.lossless
        self._reassigned: set[Key] = set()
        self._scratch = torch.empty(0)

    async def __call__(self, block: Block, vector: Tensor, t: int, *, kind: str, tail: Tensor | None = None) -> None:
        """Replace `vector` [numel], in the dtype of `block.g`, by its sum over the bucket's owners, in place.

        Non-finite elements stay visible in the sum and leave the residuals unchanged.

        Args:
            kind: the messages' tag kind.
            tail: a few extra values that are summed without compression.
        """
        if len(block.owners.peers) > 1:
            await self._sum(block, vector, t, kind, vector.new_zeros(0) if tail is None else tail)

    async def _sum(self, block: Block, vector: Tensor, t: int, kind: str, tail: Tensor) -> None:
        peers = self._contributors(block)
        world = self._world
        cuts = self._cuts(block.numel, len(peers))
        if world.me not in peers:
            await self._follow(block, vector, t, kind, tail, cuts)
            return
        mine = peers.index(world.me)
        pending = PendingSends()
        tails = [tail, *(tail[:0] for _ in cuts[1:])]
        sizes = [[self._coded.size(cut.stop - cut.start, block.g.dtype) for cut in piece] for piece in cuts]

        async def total(k: int) -> Sequence[Message]:
            async def add(parts: Sequence[Message]) -> Payload:
                added = partial(self._add, block, tails[k], t, cuts[k][mine], parts)
                body = await world.run(added, _work(kind, block, 3 / len(cuts)), timing=sizes[k][mine])
                self._spares.forward(block, Tag(kind, t, (*block.key, k, "down")), body)
                if self._spares.peers and mine == k == 0:
                    summed = await world.run(tail.clone, _work(kind, block, 0), timing=tail)
                    self._spares.forward(block, Tag(kind, t, (*block.key, "tail")), dense(summed))
                return body

            return await two_hops(world, peers, Tag(kind, t, (*block.key, k)), bodies[k], add, pending)

        encode = partial(self._encode, block, vector, tails, t, cuts)
        timing = [[with_tail(size, tail) for size in piece] for piece, tail in zip(sizes, tails, strict=True)]
        bodies = await world.run(encode, _work(kind, block, 4), timing=timing)
        pieces = [world.spawn(total(k), kind) for k in range(len(cuts))]
        sums = [await piece for piece in pieces]
        await world.run(partial(self._write, block, vector, cuts, sums), _work(kind, block, 2))
        for send in pending.values():
            await send

    async def _follow(
        self, block: Block, vector: Tensor, t: int, kind: str, tail: Tensor, cuts: Sequence[Sequence[slice]]
    ) -> None:
        """A spare's part: receive the summed chunks and the summed tail."""
        peers = self._contributors(block)
        world = self._world
        tags = [Tag(kind, t, (*block.key, k, "down")) for k in range(len(cuts))]
        sums = [[await world.recv(tag, source=peer) for peer in peers] for tag in tags]
        summed = await world.recv(Tag(kind, t, (*block.key, "tail")), source=peers[0])

        def write() -> None:
            self._write(block, vector, cuts, sums)
            tail.copy_(summed.one(tail, finite=False))

        await world.run(write, _work(kind, block, 2))

    def _contributors(self, block: Block) -> list[Peer]:
        return [peer for peer in self._spares.contributors(block) if peer not in self._followers]

    def _cuts(self, numel: int, n: int) -> Sequence[Sequence[slice]]:
        """The pieces of a sum, each with a slice of every owner's chunk. Cuts are at multiples of the codec's `grain`,
        so they do not change the encoding."""
        owned = chunks(numel, n)
        grain = getattr(self._coded.codec, "grain", 0)
        size = owned[0].stop
        count = max(1, min(PIECES, size // LEAST_PIECE)) if grain else 1
        step = size if count == 1 else -(-size // (count * grain)) * grain
        return [
            [
                slice(min(at, chunk.stop), min(at + step, chunk.stop))
                for chunk in owned
                for at in [chunk.start + k * step]
            ]
            for k in range(count)
        ]

    def _encode(
        self, block: Block, vector: Tensor, tails: Sequence[Tensor], t: int, cuts: Sequence[Sequence[slice]]
    ) -> list[list[Payload]]:
        """Encode this worker's contributions, by piece and owner, and update its residual."""
        self._residuals.begin(block, t)
        if SERVER_RESIDUAL in block.mixing_state and block.key not in self._reassigned:
            peers = self._contributors(block)
            self._reassign_residual(block, chunks(block.numel, len(peers))[peers.index(self._world.me)])
        self._reassigned.add(block.key)
        if self._feedback:
            carried = self._residuals.of(block, WORKER_RESIDUAL)
            left = self._scratch_like(vector)
            pack = self._coded.pack_with_error
            bodies = [[pack(block, vector[c], carried[c], left[c], t, 0, k) for k, c in enumerate(row)] for row in cuts]
            self._keep_residual(block, WORKER_RESIDUAL, slice(None), left)
        else:
            bodies = [[self._coded.pack_any(block, vector[c], t, 0, k) for k, c in enumerate(row)] for row in cuts]
        return [[with_tail(body, tail.clone()) for body in piece] for piece, tail in zip(bodies, tails, strict=True)]

    def _add(self, block: Block, tail: Tensor, t: int, cut: slice, parts: Sequence[Message]) -> Payload:
        """The encoded sum of this worker's chunk. Also writes the sum of the tails, which every owner receives."""
        like = block.g[cut]
        total = self._residuals.of(block, SERVER_RESIDUAL)[cut].clone() if self._feedback else torch.zeros_like(like)
        self._accumulate(total, tail, parts)
        body = self._coded.pack_any(block, total, t, 1)
        if self._feedback:
            decoded = self._coded.unpack(body, like)
            self._keep_residual(block, SERVER_RESIDUAL, cut, torch.sub(total, decoded, out=decoded))
        return body

    def _accumulate(self, total: Tensor, tail: Tensor, parts: Sequence[Message]) -> None:
        """Add the decoded `parts` to `total`, and write the sum of their tails into `tail`."""
        tails = torch.zeros_like(tail)
        for message in parts:
            packet, last = split_tail(message)
            tails.add_(last.one(tail, finite=False))
            self._coded.unpack_into(packet, total, add=True)
        tail.copy_(tails)

    def _write(
        self, block: Block, vector: Tensor, cuts: Sequence[Sequence[slice]], sums: Sequence[Sequence[Message]]
    ) -> None:
        for piece, totals in zip(cuts, sums, strict=True):
            for cut, total in zip(piece, totals, strict=True):
                self._coded.unpack_into(total, vector[cut])
        self._clean(block, vector)

    def _reassign_residual(self, block: Block, mine: slice) -> None:
        """After a membership change, move the second-hop residual of elements that now have another owner into the
        first-hop residual."""
        owed = self._residuals.of(block, SERVER_RESIDUAL).clone()
        owed[mine] = 0.0
        if owed.any():
            self._residuals.of(block, WORKER_RESIDUAL).add_(owed)
            self._residuals.of(block, SERVER_RESIDUAL).sub_(owed)

    def _scratch_like(self, vector: Tensor) -> Tensor:
        """Uninitialised memory for one computation. On a CPU it is reused, since page faults cost more than a codec."""
        if not vector.is_cpu:
            return torch.empty_like(vector)
        if self._scratch.dtype != vector.dtype or len(self._scratch) < len(vector):
            self._scratch = torch.empty_like(vector)
        return self._scratch[: len(vector)]

    def _keep_residual(self, block: Block, name: str, cut: slice, missing: Tensor) -> None:
        if finite(missing):
            self._clean(block, self._residuals.keep(block, name, missing, cut))


class OneHopSum(CompressedSum):
    """Every contributor sends its whole vector to all owners, and each adds them in peer order.

    This costs one latency instead of two, and n/2 times the bytes. An element is encoded once.
    """

    async def _sum(self, block: Block, vector: Tensor, t: int, kind: str, tail: Tensor) -> None:
        peers = self._contributors(block)
        world = self._world
        tag = Tag(kind, t, block.key)
        received = dict[Peer, Message]()
        sends = list[Task[None]]()
        if world.me in peers:
            encode = partial(self._encode, block, vector, [tail], t, [[slice(0, block.numel)]])
            size = with_tail(self._coded.size(block.numel, block.g.dtype), tail)
            ((body,),) = await world.run(encode, _work(kind, block, 4), timing=[[size]])
            sends = [world.spawn(world.send(peer, tag, body), kind) for peer in peers if peer != world.me]
            self._spares.forward(block, tag, body)
            received[world.me] = Message(world.me, tag, body)
        parts = [received.get(peer) or await world.recv(tag, source=peer) for peer in peers]

        def add() -> None:
            self._accumulate(vector.zero_(), tail, parts)
            self._clean(block, vector)

        await world.run(add, _work(kind, block, len(peers) + 1))
        for send in sends:
            await send


def _work(kind: str, block: Block, vectors: float) -> Work:
    """The cost of a computation that reads or writes `vectors` gradient-sized vectors."""
    return Work(kind, touched_bytes=vectors * block.numel * float(block.g.element_size()), lane="update")
