"""HiTopKComm: dense gradients within an island, and sparse ones with error feedback between islands.

A gradient is cut into as many shards as the largest island has devices. Each device sums its shards over its island,
compresses them, and exchanges them with the devices that have the same shards in the other islands. It then shares the
sums within its island. With m islands of n devices, each sends (m - 1)/n compressed gradients to other islands.

    g = sum_I C(g_I + e_I),   e_I <- g_I + e_I - C(g_I + e_I),   g_I the sum over island I, C applied to each shard

The gradient norm, which every worker would otherwise compute in full, is split in the same way (the paper's parallel
tensor operator, PTO): a shard's norm travels with its sum. To split the optimizer step instead, use `zero`.

With SGD, lower the momentum: it amplifies the elements that error feedback sends late.

If the cluster has only one island, as under `shoal host`, each worker counts as an island.

Source: Shi et al., "Towards Scalable Distributed Training of Deep Learning on Public Cloud Clusters", MLSys 2021.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
from pydantic import Field
from torch import Tensor

from shoal.compress import parse
from shoal.core.state import Block
from shoal.core.world import Message, Owners, Payload, Peer, Tag, chunks, dense
from shoal.devices.gpu import norm_in_float64
from shoal.mixing._base import options_of
from shoal.mixing._encoding import BucketCodec, CodecName, FeedbackOptions, split_tail, with_tail
from shoal.mixing._protocol import Context
from shoal.mixing._residuals import Residuals, step_number
from shoal.mixing._two_hops import WORKER_RESIDUAL, PendingSends, two_hops
from shoal.mixing.all_reduce import AllReduce
from shoal.tensors.finite import finite


class Options(FeedbackOptions):
    codec: CodecName = Field(
        default="ms-top-k/0.01",
        description="Codec between islands: one of `shoal list compress`. Raise its ratio if the loss suffers.",
    )


@dataclass(frozen=True, slots=True)
class ShardLayout:
    """How a bucket is divided. `cuts` are the shards of the gradient; the weights follow the last one, up to `end`."""

    islands: Sequence[Sequence[Peer]]
    cuts: Sequence[slice]
    end: int

    @classmethod
    def of(cls, owners: Owners, numel: int, end: int) -> ShardLayout:
        several = len(set(owners.island.values())) > 1
        islands: dict[int | Peer, list[Peer]] = {}
        for peer in owners.peers:
            islands.setdefault(owners.island.get(peer, peer) if several else peer, []).append(peer)
        return cls([*islands.values()], chunks(numel, max(map(len, islands.values()))), end)

    def island_of(self, peer: Peer) -> Sequence[Peer]:
        return next(island for island in self.islands if peer in island)

    def holders(self, shard: int) -> list[Peer]:
        """The device of each island that sums `shard`."""
        return [island[shard * len(island) // len(self.cuts)] for island in self.islands]

    def held_by(self, peer: Peer) -> list[int]:
        """One or more adjacent shards."""
        island = self.island_of(peer)
        count = len(self.cuts)
        return [shard for shard in range(count) if island[shard * len(island) // count] == peer]

    def tail(self, shard: int) -> slice:
        """The uncompressed values that travel with `shard`."""
        stop = self.cuts[shard].stop
        return slice(stop, self.end if shard == len(self.cuts) - 1 else stop)

    def span(self, peer: Peer) -> slice:
        """The shards of `peer`, with their tails."""
        held = self.held_by(peer)
        return slice(self.cuts[held[0]].start, self.tail(held[-1]).stop)


class HiTopKComm(AllReduce):
    """`AllReduce` with a two-level sum. All workers hold the same bits after every step."""

    traits = replace(AllReduce.traits, factors=False, vectors=2)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._coded = BucketCodec(self.world, parse(options_of(context, Options).codec))
        self._residuals = Residuals(self.world, step_number)

    async def reduce(self, block: Block, wire: Tensor, t: int) -> float | None:
        if len(block.owners.peers) == 1:
            return None
        shards = ShardLayout.of(block.owners, block.numel, len(wire))
        me = self.world.me
        island = shards.island_of(me)
        pending = PendingSends()
        if WORKER_RESIDUAL in block.mixing_state or not self._coded.codec.lossless:
            await self.compute("reduce", partial(self._add_residual, block, wire, t), 3.0 * block.wire_nbytes)
        parts = [dense(wire[shards.span(peer)]) for peer in island]
        between = partial(self._between_islands, block, shards, t)
        sums = await two_hops(self.world, island, Tag("reduce", t, block.key), parts, between, pending)
        for send in pending.values():  # `wire` may be written now
            await send
        write = partial(_write, block, wire, shards, sums)
        return await self.compute("reduce", write, 2.0 * block.wire_nbytes, timing=0.0)

    def _add_residual(self, block: Block, wire: Tensor, t: int) -> None:
        """Added before the island's sum, a residual finds its shard's holder even after a membership change."""
        self._residuals.begin(block, t)
        wire[: block.numel].add_(self._residuals.of(block, WORKER_RESIDUAL))

    async def _between_islands(self, block: Block, shards: ShardLayout, t: int, parts: Sequence[Message]) -> Payload:
        """The global sums of this device's shards, and their squared norms, from its island's contributions."""
        me = self.world.me
        held = shards.held_by(me)
        own = block.wire[shards.span(me)]
        nbytes = own.numel() * own.element_size()
        sizes = [self._size(block, shards, shard) for shard in held]
        encode = partial(self._encode, block, shards, t, parts)
        bodies = await self.compute("reduce", encode, (len(parts) + 5) * nbytes, timing=sizes)

        async def exchange(shard: int, body: Payload) -> list[Message]:
            tag = Tag("reduce", t, (*block.key, shard, "between"))
            holders = shards.holders(shard)
            arrived, sends = await self.swap_direct(tag, [peer for peer in holders if peer != me], holders, body)
            for send in sends:
                await send
            return [arrived.get(peer) or Message(me, tag, body) for peer in holders]

        exchanges = [self.world.spawn(exchange(*pair), "reduce") for pair in zip(held, bodies, strict=True)]
        decode = partial(self._decode, block, shards, [await each for each in exchanges])
        size = dense(own, torch.empty(len(held), dtype=torch.float64, device="meta"))
        return await self.compute("reduce", decode, (len(shards.islands) + 2) * nbytes, timing=size)

    def _codec(self, shards: ShardLayout) -> BucketCodec:
        """The replicas of a pipeline stage may all be in one island; nothing is compressed then."""
        return self._coded if len(shards.islands) > 1 else BucketCodec(self.world, parse("none"))

    def _size(self, block: Block, shards: ShardLayout, shard: int) -> Payload:
        size = self._codec(shards).size(len(block.g[shards.cuts[shard]]), block.g.dtype)
        return replace(size, nbytes=size.nbytes + dense(block.wire[shards.tail(shard)]).nbytes)

    def _encode(self, block: Block, shards: ShardLayout, t: int, parts: Sequence[Message]) -> list[Payload]:
        """Sum the island's contributions, compress each shard, and keep what the packets lack."""
        total = torch.zeros_like(block.wire)
        span = shards.span(self.world.me)
        for part in parts:
            total[span].add_(part.one(total[span], finite=False))
        coded = self._codec(shards)
        bodies = []
        missing = torch.zeros_like(block.g)
        for shard in shards.held_by(self.world.me):
            cut = shards.cuts[shard]
            tail = total[shards.tail(shard)]
            body = coded.pack_any(block, total[cut], t, shard)
            if not coded.codec.lossless:
                torch.sub(total[cut], coded.unpack(body, total[cut]), out=missing[cut])
            bodies.append(with_tail(body, tail))
        if WORKER_RESIDUAL in block.mixing_state and finite(total[span]):
            self._residuals.keep(block, WORKER_RESIDUAL, block.layout.clear_padding(missing))
        return bodies

    def _decode(self, block: Block, shards: ShardLayout, messages: Sequence[Sequence[Message]]) -> Payload:
        total = torch.zeros_like(block.wire)
        held = shards.held_by(self.world.me)
        coded = self._codec(shards)
        for shard, of_islands in zip(held, messages, strict=True):
            tail = total[shards.tail(shard)]
            for message in of_islands:
                packet, last = split_tail(message)
                coded.unpack_into(packet, total[shards.cuts[shard]], add=True)
                tail.add_(last.one(tail, finite=False))
        block.layout.clear_padding(total[: block.numel])
        norms = torch.tensor([norm_in_float64(total[shards.cuts[shard]]) for shard in held], dtype=torch.float64)
        return dense(total[shards.span(self.world.me)], norms.square())


def _write(block: Block, wire: Tensor, shards: ShardLayout, sums: Sequence[Message]) -> float:
    """Write the island's shards into `wire`; return its `Block.square_norm`, added up from theirs."""
    squares: list[float] = []
    for message in sums:
        values, last = split_tail(message)
        part = wire[shards.span(message.source)]
        part.copy_(values.one(part, finite=False))
        like = torch.empty(len(shards.held_by(message.source)), dtype=torch.float64)
        squares += last.one(like, finite=False).tolist()
    weight = float(wire[block.numel])
    return sum(squares) / weight / weight if weight else 0.0


kind = "mixing"
strategy = HiTopKComm
