"""Caramel: an exact all-reduce whose sums may finish during the next forward pass, the most urgent first.

A bucket's transfer window lasts from its gradient until the next forward pass first uses it. Sums take the two hops of
`direct-all-reduce`, with the same result. Each link carries one piece at a time, that of the bucket with the earliest
deadline, so the first layers overtake the last ones, which were ready sooner. A bucket of b bytes is pipelined in
``sqrt(b / unit)`` pieces, at most 8, which balances the fixed cost of more messages against waiting for a large one.
``mixing.bucket = "auto"`` batches small tensors by the same two costs.

Clipping and the finiteness check need the norm of the whole summed gradient, before any update. Workers therefore
exchange the norms of their own gradients, whose sum bounds it. If the bound is finite and within `optimizer.clip`, no
update waits for another bucket. Otherwise all wait for the exact norm in that step. So clipping stays exact, and steps
that may be clipped gain little.

Checkpoints, evaluations and prompts wait for all sums in flight. In an elastic run every step does, because the
survivors of a failure must complete or repeat a whole step. Steps also wait in pipelines, parameter groups, the
wrapper, float16, and with offloading, compiled regions, TorchScript, `batch.adapt_every` or `batch.drop_after`.

Source: Hashemi et al., "Caramel: Accelerating Decentralized Distributed Deep Learning with Computation Scheduling",
arXiv 2004.14020 (here the operators of the backward pass are not reordered).
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Key, Payload, Peer, Tag, Task, World, chunks, dense
from shoal.mixing._base import options_of
from shoal.mixing._protocol import Context
from shoal.mixing._two_hops import ordered_sum
from shoal.mixing.all_reduce import AllReduce
from shoal.planners.costs.collectives import best_piece_count
from shoal.utils import registry

USUAL_UNIT = 32 << 10
"""The `unit` where links are unknown: that of 1 Gbit/s."""
SAFETY = 1.001
"""The bound on the norm is raised by this factor, which covers the rounding of the sums."""
LARGEST_NORM = 1e18
"""Gradients whose norms add up to less than this cannot overflow when they are summed or squared in float32."""


class Options(registry.Options):
    unit: Annotated[int, Field(gt=0)] | Literal["auto"] = Field(
        default="auto",
        description="Bytes whose transfer takes as long as the fixed cost of a message. Raise it to split buckets into"
        ' fewer pieces. "auto" takes it from the links of the cluster file.',
    )


class DeadlineQueue:
    """Sends one message at a time to each peer, the most urgent first.

    A send never waits for its receiver's progress, so peers may choose different orders without a deadlock.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._busy = set[Peer]()
        self._waiting: dict[Peer, dict[asyncio.Event, tuple[int, ...]]] = defaultdict(dict)

    async def send(self, urgency: tuple[int, ...], to: Peer, tag: Tag, body: Payload) -> None:
        """As `World.send`, after all waiting messages with a lower `urgency`."""
        turn = asyncio.Event()
        waiting = self._waiting[to]
        waiting[turn] = urgency
        self._dispatch(to)
        try:
            await turn.wait()
            await self._world.send(to, tag, body)
        finally:
            if waiting.pop(turn, None) is None:
                self._busy.discard(to)
                self._dispatch(to)

    def _dispatch(self, to: Peer) -> None:
        if to not in self._busy and (waiting := self._waiting[to]):
            turn = min(waiting, key=waiting.__getitem__)
            del waiting[turn]
            self._busy.add(to)
            turn.set()


@dataclass(slots=True)
class _Check:
    """One step's early gradient check: the norms of this worker's buckets, and whether the bound has `passed`."""

    norms: dict[Key, float] = field(default_factory=dict)
    decided: asyncio.Event = field(default_factory=asyncio.Event)
    passed: bool = False


class Caramel(AllReduce):
    """`AllReduce` in prioritised pieces; see `Windowed`."""

    traits = replace(AllReduce.traits, factors=False, windows=True)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        unit = options_of(context, Options).unit
        self._unit = USUAL_UNIT if unit == "auto" else unit
        self._queue = DeadlineQueue(self.world)
        self._deadline = {block.key: rank for rank, block in enumerate(reversed(self.blocks))}
        self._checks: dict[int, _Check] | None = None

    def open_windows(self) -> None:
        self._checks = defaultdict(_Check)

    def defer(self, updates: Mapping[Key, Task[Any]]) -> None:
        self._flight = dict(updates)

    async def update(self, block: Block, t: int) -> None:
        if self._checks is None:
            await super().update(block, t)
            return
        check = self._checks[t]
        measure = partial(_norm_and_weight, block)
        check.norms[block.key], weight = await self.compute("norm", measure, block.wire_nbytes, timing=(0.0, 1.0))
        if len(check.norms) == len(self.blocks):
            del self._checks[t]
            self.world.spawn(self._check_early(check, weight, block.owners.peers, t), "norm")
        await self.reduce(block, block.wire, t)
        await check.decided.wait()
        await self.step(block, scale=1.0 if check.passed else await self.gate.scale(block, t))

    async def reduce(self, block: Block, wire: Tensor, t: int) -> None:
        peers = sorted(block.owners.peers)
        sums = list[Task[None]]()
        guard = None if self.gate.expects_overflow else self.guard
        for k, cut in enumerate(chunks(wire.numel(), best_piece_count(block.wire_nbytes, self._unit))):
            piece = wire[cut].data  # its own version counter: other pieces are written while this one is sent
            tag = Tag("reduce", t, (*block.key, k))
            send = partial(self._queue.send, (t, self._deadline[block.key], k))
            sums.append(self.world.spawn(ordered_sum(self.world, piece, peers, tag, guard=guard, send=send), "reduce"))
        for each in sums:
            await each
        self.guard.flush()

    async def _check_early(self, check: _Check, weight: float, peers: tuple[Peer, ...], t: int) -> None:
        """Decide, identically on all workers, whether the step is certain to be neither clipped nor skipped."""
        mine = torch.tensor([math.hypot(*(check.norms[b.key] for b in self.blocks)), weight], dtype=torch.float64)
        others = [peer for peer in peers if peer != self.world.me]
        received, sends = await self.swap_direct(Tag("norm", t), others, others, dense(mine))
        if self.world.numeric:
            rows = [received[peer].one(mine, finite=False) if peer in received else mine for peer in peers]
            norm, weight = (sum(column) for column in zip(*(row.tolist() for row in rows), strict=True))
            bound = SAFETY * norm / weight if weight > 0.0 and norm < LARGEST_NORM else math.inf
        else:  # without values, assume that a job that clips does so in every step
            bound = LARGEST_NORM
        check.passed = self.gate.pass_if_within(bound, t)
        check.decided.set()
        for send in sends:
            await send


def _norm_and_weight(block: Block) -> tuple[float, float]:
    return float(torch.linalg.vector_norm(block.g)), block.weight()


kind = "mixing"
strategy = Caramel
