"""ZeRO: all-reduce with the optimizer state, and optionally the parameters, sharded over the workers.

One owner of each bucket keeps its optimizer state, receives its gradients, steps and broadcasts the parameters. With
AdamW in float32, each of n workers holds about 8 + 8/n bytes per parameter instead of 16. Traffic and results are those
of `direct-all-reduce`, but the broadcast, half of the traffic, does not overlap the backward pass.

Buckets stay whole, so any optimizer works, including `muon`; an even split needs several buckets per worker (see
``mixing.bucket``). Workers cannot join or leave. Resuming with other workers or another algorithm needs all shards.

With `shard_parameters` (stage 3) there is no broadcast. A device with several stages fetches a stage's parameters from
their keepers whenever it turns to that stage, one turn ahead, and frees them afterwards. It frees a gradient when it
has sent it. The schedule ``ministages`` turns to a stage at most twice per step. Devices still load all their stages at
the start, and fetch them for evaluations and checkpoints, so plans do not count on the saving.

Gradients and parameters have separate codecs, as in MZHybrid. Only the gradients' codec may be lossy.

Source: Rajbhandari et al., "ZeRO: Memory Optimizations Toward Training Trillion Parameter Models",
SC 2020.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Self

import torch
from pydantic import Field, model_validator
from torch import Tensor

from shoal.compress import parse
from shoal.compress.none import is_dense
from shoal.core.state import Block
from shoal.core.world import Key, Message, Payload, Peer, Tag, Task, dense, only_bytes
from shoal.errors import UserError
from shoal.mixing._base import BaseMixing, options_of
from shoal.mixing._encoding import BucketCodec, CodecName, refuse_coarse, split_tail, with_tail
from shoal.mixing._protocol import Context, Traits
from shoal.systems.zero.borrowed import RemoteBucket
from shoal.utils import registry
from shoal.utils.units import WrongValueError

GATHER = "gather"


class Options(registry.Options):
    codec: CodecName = Field(
        default="none",
        description='Codec for gradients, such as "int8". There is no error feedback, which would take the memory that'
        " sharding saves.",
    )
    gather_codec: CodecName = Field(default="none", description='Lossless codec for parameters: "none" or "zstd".')
    shard_parameters: bool = Field(
        default=False,
        description="Fetch a stage's parameters only for its passes. It applies to pipelines without offloading.",
    )

    @model_validator(mode="after")
    def _codecs_fit(self) -> Self:
        refuse_coarse(self.codec, below=0.25, why="zero has no error feedback", hint='write "int8"')
        if not parse(self.gather_codec).lossless:
            raise WrongValueError("replicas would get other parameters", 'write "zstd" or "none"', key="gather_codec")
        return self


class Zero(BaseMixing):
    """x(t+1) = x(t) + local step with ``sum_i g_i / sum_i w_i``, taken by one owner per bucket.

    Raises:
        UserError: after a membership change, this worker would need optimizer state that another one holds.
    """

    traits = Traits(replicas_equal=True, gradients=True, shards=True)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        self._up, self._down = (BucketCodec(self.world, parse(name)) for name in (options.codec, options.gather_codec))
        self._keeper = keepers(self.blocks)
        self.traits = traits(options)
        self._shards_parameters = False
        self._borrowed: dict[Block, RemoteBucket] = {}
        self._fetches: dict[Block, Task[None]] = {}
        """The borrowed buckets whose parameters are here for passes, or on their way."""
        self._servers: dict[Block, list[Task[None]]] = {}
        self._unsettled: int | None = None
        """The last step, if workers have been without some parameters since then; otherwise None."""
        for block in self.blocks:
            mine = self._keeper[block.key] == self.world.me
            if mine and not block.stepped_here:
                problem = "the workers have changed, and each held optimizer state that no other has"
                raise UserError(
                    problem, key="mixing.name", value="zero", hint='continue with --resume, or write "all-reduce"'
                )
            block.stepped_here = mine

    def shard_parameters(self) -> None:
        self._shards_parameters = True
        self._borrowed = {block: RemoteBucket(block) for block in self.blocks if not block.stepped_here}

    async def begin(self, t: int) -> int:
        if not self._shards_parameters:
            return t
        if self._unsettled is None:
            for borrowed in self._borrowed.values():
                await self.compute("free", borrowed.free, 0.0)
        self._unsettled = t
        for block in self.blocks:
            if block.stepped_here:
                serving = (self._serve(block, peer, t) for peer in block.owners.peers if peer != self.world.me)
                self._servers[block] = [self.world.spawn(each, GATHER) for each in serving]
        return t

    async def hold(self, t: int, needed: Sequence[Block], upcoming: Sequence[Block]) -> None:
        wanted = [block for block in (*needed, *upcoming) if block in self._borrowed]
        for block in [block for block in self._fetches if block not in wanted]:
            await self._fetches.pop(block)
            await self.compute("free", self._borrowed[block].free, 0.0)
        for block in wanted:
            if block not in self._fetches:
                self._fetches[block] = self.world.spawn(self._fetch(block, t), GATHER)
        for block in needed:
            if block in self._fetches:
                await self._fetches[block]

    async def allocate_gradients(self, blocks: Sequence[Block]) -> None:
        for block in blocks:
            if block in self._borrowed and self.world.numeric:
                self._borrowed[block].allocate_gradient()

    async def _serve(self, block: Block, peer: Peer, t: int) -> None:
        """Answer requests, until this is cancelled because all gradients have arrived."""
        while True:
            await self.world.recv(Tag(GATHER, t, (*block.key, "request")), source=peer)
            parameters = await self._pack(self._down, block, block.x, t)
            await self.world.send(peer, Tag(GATHER, t, (*block.key, "reply")), parameters)

    async def _fetch(self, block: Block, t: int) -> None:
        await self.world.send(self._keeper[block.key], Tag(GATHER, t, (*block.key, "request")), only_bytes(0))
        await self._receive(block, Tag(GATHER, t, (*block.key, "reply")), self._borrowed[block].fill)

    async def _receive(self, block: Block, tag: Tag, take: Callable[[Tensor], None]) -> None:
        message = await self.world.recv(tag, source=self._keeper[block.key])
        await self.compute(GATHER, lambda: take(_unpack(self._down, block, message, block.x)), 2 * block.nbytes)

    async def settle(self) -> None:
        t = self._unsettled
        self._unsettled = None
        if t is None:
            return
        sends = []
        for block in self.blocks:
            tag = Tag(GATHER, t, (*block.key, "all"))
            if block.stepped_here:
                sends += self._broadcast(block, tag, await self._pack(self._down, block, block.x, t))
        for block, borrowed in self._borrowed.items():
            await self._receive(block, Tag(GATHER, t, (*block.key, "all")), borrowed.show)
        for send in sends:
            await send

    async def leave(self) -> None:
        await self.settle()
        await self.allocate_gradients(self.blocks)

    async def update(self, block: Block, t: int) -> None:
        tags = [Tag("reduce", t, (*block.key, phase)) for phase in ("up", "norm", "down")]
        await (self._keep if block.stepped_here else self._follow)(block, t, *tags)

    async def _keep(self, block: Block, t: int, up: Tag, norm: Tag, down: Tag) -> None:
        square = await self._sum(block, up)
        for server in self._servers.pop(block, ()):
            server.cancel()
        sends = self._broadcast(block, norm, dense(torch.tensor([square], dtype=torch.float64)))
        await self.step(block, scale=await self.gate.scale(block, t, square=square))
        if sends and not self._shards_parameters:
            sends += self._broadcast(block, down, await self._pack(self._down, block, block.x, t))
        for send in sends:
            await send

    async def _sum(self, block: Block, up: Tag) -> float:
        world = self.world
        peers = block.owners.peers
        parts = [None if peer == world.me else await world.recv(up, source=peer) for peer in peers]
        add = partial(_add, self._up, block, parts)
        return await self.compute("reduce", add, 2 * len(peers) * block.wire_nbytes, timing=0.0)

    async def _pack(self, coded: BucketCodec, block: Block, vector: Tensor, t: int) -> Payload:
        """A message with `vector`. What follows the bucket's elements in it is never compressed."""
        if is_dense(coded.codec):
            return dense(vector)
        encode = partial(coded.pack_any, block, vector[: block.numel], t)
        body = await self.compute("encode", encode, 2 * block.nbytes, timing=coded.size(block.numel, vector.dtype))
        return with_tail(body, vector[block.numel :])

    def _broadcast(self, block: Block, tag: Tag, body: Payload) -> list[Task[None]]:
        world = self.world
        return [world.spawn(world.send(peer, tag, body), tag.kind) for peer in block.owners.peers if peer != world.me]

    async def _follow(self, block: Block, t: int, up: Tag, norm: Tag, down: Tag) -> None:
        world = self.world
        keeper = self._keeper[block.key]
        gradient = block.wire
        if self._shards_parameters:
            take = self._borrowed[block].take_gradient
            gradient = await self.compute("reduce", take, 2 * block.wire_nbytes, timing=block.wire)
        await world.send(keeper, up, await self._pack(self._up, block, gradient, t))
        del gradient
        received = await world.recv(norm, source=keeper)
        square = float(received.one(torch.zeros(1, dtype=torch.float64), finite=False)) if world.numeric else 0.0
        await self.gate.scale(block, t, square=square)
        if self._shards_parameters:
            return
        new = await world.recv(down, source=keeper)
        await self.compute(
            "update", lambda: block.step(_unpack(self._down, block, new, block.x), 0.0), 3 * block.nbytes
        )


def keepers(blocks: Sequence[Block]) -> dict[Key, Peer]:
    """Bucket → the owner that steps it. Buckets go, largest first, to the owner with the fewest elements so far."""
    kept = Counter[tuple[tuple[Peer, ...], Peer]]()
    found = dict[Key, Peer]()
    for block in sorted(blocks, key=lambda block: (-block.numel, block.key)):
        peers = block.owners.peers
        _, found[block.key] = min((kept[peers, peer], peer) for peer in peers)
        kept[peers, found[block.key]] += block.numel
    return found


def _unpack(coded: BucketCodec, block: Block, message: Message, like: Tensor) -> Tensor:
    """The inverse of `Zero._pack`; the result may be non-finite."""
    if is_dense(coded.codec):
        return message.one(like, finite=False)
    vector = torch.empty_like(like)
    packet, last = split_tail(message)
    elements = vector[: block.numel]
    tail = vector[block.numel :]
    coded.unpack_into(packet, elements)
    tail.copy_(last.one(tail, finite=False))
    block.layout.clear_padding(elements)
    return vector


def _add(coded: BucketCodec, block: Block, parts: Sequence[Message | None]) -> float:
    """Set `block.wire` to the sum of `parts`, where None is the local term; return its `Block.square_norm`."""
    total = torch.zeros_like(block.wire)
    for part in parts:
        total.add_(block.wire if part is None else _unpack(coded, block, part, total))
    block.wire.copy_(total)
    return block.square_norm()


def traits(options: Options | None) -> Traits:
    return replace(Zero.traits, gathers=options is not None and options.shard_parameters)


kind = "mixing"
strategy = Zero
