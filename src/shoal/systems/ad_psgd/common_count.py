"""AD-PSGD's common count: workers claim their batches from one queue, so fast ones take over a straggler's samples.

The leader counts the samples that have been claimed. A batch that begins at position p belongs to step p // batch.size,
and has that step's learning rate. A worker may thus train on several batches in one step, or on none. It leaves a step
only when it holds a batch of a later one, so evaluations, checkpoints and stops see all samples up to their step.

A worker claims its next batch while it computes the current one, which hides the round trip to the leader.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import astuple
from operator import add
from typing import Any

from shoal.core.decisions import pack_object, unpack_object, validated
from shoal.core.plan import Plan
from shoal.core.world import Message, Peer, Tag, World, patiently
from shoal.data import samples_at
from shoal.runtime.step.meter import Tally
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.setup import Executor, ModelPart, Parts
from shoal.runtime.step.trainer import Trainer

CLAIM = "count-claim"
POSITION = "count-position"
DECISION = "claimed"
BEFORE_PARAMETERS = 1
"""The priority of claims and their answers."""


class SampleCounter:
    """One worker's access to the leader's count, which begins at `start`. A claim of no samples is a worker's last."""

    def __init__(self, world: World, start: int) -> None:
        self._world = world
        self._count = start
        self._numbers = itertools.count()
        self._leader, *others = world.peers
        served = others if world.me == self._leader else []
        self._servers = [world.spawn(self._serve(peer), "count") for peer in served]

    async def claim(self, samples: int) -> int:
        """The position of the first of `samples` consecutive samples that no other worker gets."""
        world = self._world
        if world.me == self._leader:
            return world.decide(DECISION, self._advance(samples))
        part = (next(self._numbers),)
        await self._send(self._leader, Tag(CLAIM, part=part), samples)
        answer = await world.recv(Tag(POSITION, part=part), source=self._leader)
        return world.decide(DECISION, self._read(answer))

    async def close(self) -> None:
        """All workers call this after their last claim."""
        if self._world.me != self._leader:
            await self._send(self._leader, Tag(CLAIM, part=(next(self._numbers),)), 0)
        for server in self._servers:
            await server

    async def _serve(self, peer: Peer) -> None:
        for number in itertools.count():
            tag = Tag(CLAIM, part=(number,))
            samples = self._read(await patiently(lambda tag=tag: self._world.recv(tag, source=peer)))
            if not samples:
                return
            await self._send(peer, Tag(POSITION, part=tag.part), self._advance(samples))

    def _advance(self, samples: int) -> int:
        position = self._count
        self._count += samples
        return position

    async def _send(self, to: Peer, tag: Tag, samples: int) -> None:
        body = pack_object(self._world, {"samples": samples}, counted=False)
        await self._world.send(to, tag, body, priority=BEFORE_PARAMETERS)

    def _read(self, message: Message) -> int:
        return validated(message.source, message.tag, int, unpack_object(self._world, message).get("samples"))


class CommonCountExecutor(Executor):
    def _trainer(self, pipeline: Pipeline, local: ModelPart, before: Parts | None, **components: Any) -> Trainer:
        return CommonCountTrainer(self.world, self.plan, pipeline, **components)


class CommonCountTrainer(Trainer):
    """In an epoch's first step every worker takes its own share, without a claim."""

    def __init__(self, world: World, plan: Plan, pipeline: Pipeline, **components: Any) -> None:
        super().__init__(world, plan, pipeline, **components)
        self._counter: SampleCounter | None = None
        self._position = 0
        """Where the batch that this worker holds begins."""

    async def step(self, t: int) -> Tally:
        name = self.pipeline.route.name
        size = sum(self.shares.values())
        if self._counter is None:
            self._counter = SampleCounter(self.world, (t + 1) * size)
            earlier = itertools.takewhile(lambda route: route != name, self.shares)
            self._position = t * size + sum(self.shares[route] for route in earlier)
        total = Tally()
        while self._position < (t + 1) * size:
            claim = self.world.spawn(self._counter.claim(self.shares[name]), "claim")
            self.pipeline.seed_key = f"batch at {self._position}"  # batches of one step need different dropout masks
            tally = await super().step(t)
            total = Tally(*map(add, astuple(total), astuple(tally), strict=True))
            self._position = await claim
        return total

    def samples(self, t: int, route: str | None = None) -> Sequence[int]:
        """The batch that this worker holds."""
        pipeline = self.pipeline
        share = self.shares[pipeline.route.name]
        if pipeline.loaded is None:
            return range(share)
        start = self._position - self.drawn.since * sum(self.shares.values())
        spans = self.drawn.leases.spans(start, start + share)
        return samples_at(pipeline.loaded.corpus.train, pipeline.job.run.seed, spans)

    async def finish(self) -> None:
        if self._counter is not None:
            await self._counter.close()
            self._counter = None


kind = "worker"
strategy = CommonCountExecutor
