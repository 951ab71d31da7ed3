"""ZeRO stage 1: all-reduce with the optimizer state sharded over the workers.

One owner of each bucket keeps its optimizer state, receives its gradients, steps and broadcasts the parameters. With
AdamW in float32, each of n workers holds about 8 + 8/n bytes per parameter instead of 16. Traffic and results are those
of `direct-all-reduce`, but the broadcast, half of the traffic, does not overlap the backward pass.

Buckets stay whole, so any optimizer works, including `muon`; an even split needs several buckets per worker (see
``mixing.bucket``). Workers cannot join or leave. Its checkpoints can be resumed with other workers or another
algorithm, if all shards are readable.

Source: Rajbhandari et al., "ZeRO: Memory Optimizations Toward Training Trillion Parameter Models",
SC 2020.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial

import torch

from shoal.core.state import Block
from shoal.core.world import Key, Message, Payload, Peer, Tag, Task, dense
from shoal.errors import UserError
from shoal.mixing._base import Base
from shoal.mixing._protocol import Context, Traits
from shoal.utils.registry import NoOptions

Options = NoOptions


class Zero(Base):
    """x(t+1) = x(t) + local step with ``sum_i g_i / sum_i w_i``, taken by one owner per bucket.

    Raises:
        UserError: after a membership change, this worker would need optimizer state that another one holds.
    """

    traits = Traits(replicas_equal=True, gradients=True, shards=True)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._keeper = keepers(self.blocks)
        for block in self.blocks:
            mine = self._keeper[block.key] == self.world.me
            if mine and not block.stepped_here:
                problem = "the workers have changed, and each held optimizer state that no other has"
                raise UserError(
                    problem, key="mixing.name", value="zero", hint='continue with --resume, or write "all-reduce"'
                )
            block.stepped_here = mine

    async def update(self, block: Block, t: int) -> None:
        tags = [Tag("reduce", t, (*block.key, phase)) for phase in ("up", "norm", "down")]
        await (self._keep if block.stepped_here else self._follow)(block, t, *tags)

    async def _keep(self, block: Block, t: int, up: Tag, norm: Tag, down: Tag) -> None:
        square = await self._sum(block, up)
        sends = self._broadcast(block, norm, dense(torch.tensor([square], dtype=torch.float64)))
        await self.step(block, scale=await self.gate.scale(block, t, square=square))
        for send in (*sends, *self._broadcast(block, down, dense(block.x))):
            await send

    async def _sum(self, block: Block, up: Tag) -> float:
        world, peers = self.world, block.owners.peers
        parts = [None if peer == world.me else await world.recv(up, source=peer) for peer in peers]
        return await self.compute("reduce", partial(_add, block, parts), 2 * len(peers) * block.wire_nbytes, timing=0.0)

    def _broadcast(self, block: Block, tag: Tag, body: Payload) -> list[Task[None]]:
        world = self.world
        return [world.spawn(world.send(peer, tag, body), tag.kind) for peer in block.owners.peers if peer != world.me]

    async def _follow(self, block: Block, t: int, up: Tag, norm: Tag, down: Tag) -> None:
        world, keeper = self.world, self._keeper[block.key]
        await world.send(keeper, up, dense(block.wire))
        received = await world.recv(norm, source=keeper)
        square = float(received.one(torch.zeros(1, dtype=torch.float64), finite=False)) if world.numeric else 0.0
        await self.gate.scale(block, t, square=square)
        new = await world.recv(down, source=keeper)
        await self.compute("update", lambda: block.step(new.one(block.x, finite=False), 0.0), 3 * block.nbytes)


def keepers(blocks: Sequence[Block]) -> dict[Key, Peer]:
    """Bucket → the owner that steps it. Buckets go, largest first, to the owner with the fewest elements so far."""
    kept, found = Counter[tuple[tuple[Peer, ...], Peer]](), dict[Key, Peer]()
    for block in sorted(blocks, key=lambda block: (-block.numel, block.key)):
        peers = block.owners.peers
        _, found[block.key] = min((kept[peers, peer], peer) for peer in peers)
        kept[peers, found[block.key]] += block.numel
    return found


def _add(block: Block, parts: Sequence[Message | None]) -> float:
    """Set `block.wire` to the sum of `parts`, where None is the local term; return its `Block.square_norm`."""
    total = torch.zeros_like(block.wire)
    for part in parts:
        total.add_(block.wire if part is None else part.one(total, finite=False))
    block.wire.copy_(total)
    return block.square_norm()


strategy = Zero
