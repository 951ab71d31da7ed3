"""One training step: compute this replica's samples, and update each bucket as soon as its gradient is complete."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from functools import cache
from itertools import pairwise
from typing import Any

from torch import nn

from shoal.core.plan import Plan
from shoal.core.state import Block, Gate, transfer
from shoal.core.world import Key, Task, World
from shoal.data import Drawn, Leases, samples_at
from shoal.data.leases import Span, joined
from shoal.mixing import Mixing, mixing_of
from shoal.mixing.federated import Federated
from shoal.optim import LearningRate
from shoal.runtime.elastic.pace import Pace
from shoal.runtime.hooks.omnilearn import Shares
from shoal.runtime.step.compute import micro_batches
from shoal.runtime.step.evaluate import held_out_loss
from shoal.runtime.step.meter import Tally
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.sample_weights import step_length
from shoal.runtime.step.step import Passes, Ready, Step
from shoal.utils.tensors import fill

MEASURED = 3
"""Micro-batches that `Trainer.measure` computes. Only the last is timed; the others warm up memory and kernels."""

FETCHING = 0.02
"""A worker logs data loading that takes more than this fraction of a step's compute time."""


class Trainer:
    def __init__(
        self,
        world: World,
        plan: Plan,
        pipeline: Pipeline,
        *,
        blocks: Sequence[Block],
        mixing: Mixing,
        gate: Gate,
        rate: LearningRate,
    ) -> None:
        self._world, self._plan, self.pipeline = world, plan, pipeline
        self._blocks = {block.key: block for block in blocks}
        self._mixing, self._gate, self._rate = mixing, gate, rate
        shares = plan.shares
        self._shares = Shares(world, shares, pipeline.job.batch.adapt_every)
        self._computed, self._seconds = 0, 0.0
        self.drawn = Drawn(leases=Leases(), since=0, shares=((0, shares),))
        """Which samples each worker takes."""
        self.rested: tuple[Span, ...] = ()
        """Ranges of steps that this worker has skipped."""
        self.pace = Pace(world, pipeline.job.run.steps)
        """This worker's speed. An elastic run passes it from one trainer to the next."""

    @property
    def blocks(self) -> list[Block]:
        """All buckets that this worker trains, synchronised or not."""
        return list(self._blocks.values())

    def still(self) -> AbstractAsyncContextManager[object]:
        """A context in which `blocks` do not change between steps."""
        return nullcontext()

    def copies(self) -> transfer.State:
        """Backups of other peers' state, which are included in this worker's checkpoints."""
        return {}

    def hold(self, names: Collection[str]) -> None:
        """Allocate the parameters `names` before a checkpoint that contains them is restored."""

    async def complete(self, t: int) -> None:
        """After all workers have done the last of `t` steps, copy the state that only others have."""

    def learned(self) -> dict[str, Any]:
        """The adapted shares and drop threshold, as JSON-serialisable data."""
        drop = self.pipeline.drop
        return {"shares": dict(self._shares.now), "threshold": None if drop is None else drop.learned()}

    def keep(self, learned: Mapping[str, Any]) -> None:
        """Restore what the same workers `learned` earlier."""
        self._shares.keep(learned.get("shares", {}))
        self.drawn = replace(self.drawn, shares=((self.drawn.since, dict(self._shares.now)),))
        if self.pipeline.drop is not None:
            self.pipeline.drop.keep(learned.get("threshold"))

    @property
    def speed(self) -> float:
        """Samples computed per second; 0.0 before the first step."""
        return self._computed / self._seconds if self._seconds else 0.0

    async def step(self, t: int) -> Tally:
        """Run step `t`. Returns the replica's summed loss and target count at its last stage, and zeros elsewhere."""
        traits = self._mixing.traits
        if traits.alone and traits.rests and t < self.pace.excused_until():
            self.rested = joined([*self.rested, (t, t + 1)])
            return Tally()
        if not self._shares.now[self.pipeline.route.name] and (probe := self.pace.probe(self.pipeline.micro)):
            await self.probe([probe])
        todo = await self._mixing.begin(t)
        if todo is None:
            self.rested = joined([*self.rested, (t, t + 1)])
            await self._mixing.end(t)
            return Tally()
        t, updates = todo, dict[Any, Task[None]]()
        if self._world.numeric:
            self._prepare_step(t)
        self.pipeline.loss_scale = await self._gate.loss_scale(t)

        def ready(key: Hashable) -> None:
            updates[key] = self._world.spawn(self._mixing.update(self._blocks[key], t), "update")  # type: ignore[index]

        pipeline, micros = self.pipeline, self._micros(t)
        count = sum(map(len, micros))
        step = self._begin(t, micros or [()], ready)  # without samples, blocks are still sealed and updated
        with self._world.undisturbed() if traits.alone else nullcontext():
            with self.pace.watching(count):
                await step.go()
            self.pace.note(count, step.clock[-1] - step.clock[0])
            if pipeline.adapting is not None:
                await pipeline.adapting.after(t)
            if not self._blocks:
                await self._gate.attend(t)
            await self._await_updates(updates)
            await self._mixing.end(t)
        began, *_, ended = step.clock
        if pipeline.fetching_s > FETCHING * (ended - began):
            self._world.event("data", step=t, seconds=pipeline.fetching_s)
        pipeline.fetching_s = 0.0
        self._computed, self._seconds = self._computed + count, self._seconds + ended - began
        self.pace.review(t)
        await self._shares.learn(t, ended - began)
        if self._shares.now != self.drawn.shares[-1][1]:
            self.drawn = replace(self.drawn, shares=(*self.drawn.shares, (t + 1, dict(self._shares.now))))
        if pipeline.drop is not None:
            took = [after - before for before, after in pairwise(step.clock)]
            await pipeline.drop.learn(t, took, self._world.now() - began)
        return Tally(step.loss, step.weight)

    async def _await_updates(self, updates: Mapping[Key, Task[None]]) -> None:
        for update in updates.values():
            await update

    def _begin(self, t: int, micros: list[Sequence[int]], ready: Ready) -> Passes:
        return Step(self.pipeline, t, micros, ready)

    async def held_out(self, t: int, mean: nn.Module, *, own: bool) -> tuple[float, float]:
        """This worker's part of an evaluation; see `held_out_loss`."""
        return await held_out_loss(self.pipeline, t, mean, own=own)

    async def finish(self) -> None:
        """Call after the last step with these peers. Returns when none of them needs this worker any more."""

    async def leave_out(self, t: int) -> None:
        """Skip step `t`, which the others run before this worker is ready."""
        await self._shares.learn(t, 0.0)

    async def measure(self) -> None:
        """Measure this worker's speed before it starts training."""
        await self.probe([self.pipeline.micro] * MEASURED)

    async def probe(self, sizes: Sequence[int]) -> None:
        """Between steps, compute micro-batches of these sizes, time the last one, and discard the gradients."""
        loaded, pipeline = self.pipeline.loaded, self.pipeline
        model = None if loaded is None else loaded.model
        buffers = [] if model is None else [(b, b.detach().clone()) for b in model.buffers()]
        if self._world.numeric:
            self._prepare_step(0)
        step = Step(pipeline, 0, [range(size) for size in sizes], lambda key: None)
        await step.go()
        for block in self._blocks.values():
            block.drop()
        for buffer, before in buffers:
            fill(buffer, before)
        self._computed, self._seconds = sizes[-1], step.clock[-1] - step.clock[-2]
        self.pace.note(self._computed, self._seconds, only=True)

    def _prepare_step(self, t: int) -> None:
        """Prepare the stages for a step, and set the learning rates of step `t`."""
        me, shares, island = self.pipeline.route.name, self._shares.now, self._plan.island
        weighed = self._world.open and self._mixing.traits.weighs  # fixed-membership runs keep their results
        length = cache(lambda traits: 1.0 if weighed else step_length(traits, shares, me, island))
        for stage in self.pipeline.stages.values():
            stage.watch.begin()
        for block in self._blocks.values():
            block.lr = self._rate(t) * length(mixing_of(self._mixing, block).traits)

    def _micros(self, t: int) -> list[Sequence[int]]:
        """The micro-batches of step `t`. Empty ones belong to other devices, in plans whose replicas share devices."""
        pipeline, me = self.pipeline, self._world.me
        if not pipeline.paths.turns:
            limit = self._mixing.batch_limit if isinstance(self._mixing, Federated) else None
            return micro_batches(self._samples(t)[:limit], pipeline.micro)
        mine = {
            n: micro_batches(self._samples(t, route.name), pipeline.micro)
            for n, route in enumerate(self._plan.routes)
            if me in route.devices
        }
        return [mine[n][k] if n in mine else () for n, k in pipeline.paths.turns]

    def _samples(self, t: int, route: str | None = None) -> Sequence[int]:
        """The part of the global batch of step `t` for the named pipeline replica; by default this worker's."""
        name, loaded = route or self.pipeline.route.name, self.pipeline.loaded
        if loaded is None:
            return range(self._shares.now[name])
        job, share = self.pipeline.job, self._shares.now[name]
        spans = [(t * share, (t + 1) * share)] if job.data.private else self.drawn.spans(t, name)
        return samples_at(loaded.corpus.train, job.run.seed, spans)
