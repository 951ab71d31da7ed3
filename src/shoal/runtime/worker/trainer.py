"""One training step: my route's samples are computed, and each block is updated as soon as its gradient is complete."""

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
from shoal.core.world import Task, World
from shoal.data import Drawn, Leases, samples_at
from shoal.data.leases import Span, joined
from shoal.mixing import Mixing, mixing_of
from shoal.optim import LearningRate
from shoal.runtime.worker.compute import micro_batches
from shoal.runtime.worker.evaluate import held_out_loss
from shoal.runtime.worker.meter import Tally
from shoal.runtime.worker.omnilearn import Shares
from shoal.runtime.worker.pace import Pace
from shoal.runtime.worker.pipeline import Pipeline
from shoal.runtime.worker.sample_weights import step_length
from shoal.runtime.worker.step import Passes, Ready, Step
from shoal.utils.tensors import fill

MEASURED = 3
"""Micro-batches that `Trainer.measure` computes. The last one counts: before, memory and kernels are made ready."""

FETCHING = 0.02
"""Of a step's computing. A worker that waits longer for its samples logs it."""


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
        shares = {route.name: route.share for route in plan.routes}
        self._shares = Shares(world, shares, pipeline.job.batch.adapt_every)
        self._computed, self._seconds = 0, 0.0
        self.drawn = Drawn(leases=Leases(), since=0, shares=((0, shares),))
        """Which samples each worker takes."""
        self.rested: tuple[Span, ...] = ()
        """Steps in which I have computed nothing."""
        self.pace = Pace(world, pipeline.job.run.steps)
        """My speed. An elastic run hands it on from one trainer to the next."""

    @property
    def blocks(self) -> list[Block]:
        """All that I train, mixed with others or not."""
        return list(self._blocks.values())

    def still(self) -> AbstractAsyncContextManager[object]:
        """None of `blocks` changes between steps while this is entered."""
        return nullcontext()

    def copies(self) -> transfer.State:
        """What I keep for others: my checkpoints have it, too."""
        return {}

    def hold(self, names: Collection[str]) -> None:
        """Make room for the parameters of these names, of which a checkpoint of mine is."""

    async def complete(self, t: int) -> None:
        """All have done their last step, `t` in all: take copies of what only others have."""

    def learned(self) -> dict[str, Any]:
        """What was found out about the workers on the way; ready for JSON."""
        drop = self.pipeline.drop
        return {"shares": dict(self._shares.now), "threshold": None if drop is None else drop.learned()}

    def keep(self, learned: Mapping[str, Any]) -> None:
        """Go on with what the same workers `learned` before."""
        self._shares.keep(learned.get("shares", {}))
        self.drawn = replace(self.drawn, shares=((self.drawn.since, dict(self._shares.now)),))
        if self.pipeline.drop is not None:
            self.pipeline.drop.keep(learned.get("threshold"))

    @property
    def speed(self) -> float:
        """Samples that I compute in a second; 0.0 before the first step."""
        return self._computed / self._seconds if self._seconds else 0.0

    async def step(self, t: int) -> Tally:
        """Do step `t`; returns my route's sum of losses and number of targets where they are known, else zeros."""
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
        t, updates = todo, list[Task[None]]()
        if self._world.numeric:
            self._close(t)

        def ready(key: Hashable) -> None:
            updates.append(self._world.spawn(self._mixing.update(self._blocks[key], t), "update"))  # type: ignore[index]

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
            for update in updates:
                await update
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

    def _begin(self, t: int, micros: list[Sequence[int]], ready: Ready) -> Passes:
        return Step(self.pipeline, t, micros, ready)

    async def held_out(self, t: int, mean: nn.Module, *, own: bool) -> tuple[float, float]:
        """My part of an evaluation; as `held_out_loss`."""
        return await held_out_loss(self.pipeline, t, mean, own=own)

    async def finish(self) -> None:
        """I have done my last step among these peers. Returns when none of them needs me for his."""

    async def leave_out(self, t: int) -> None:
        """Compute nothing of step `t`, which the others do while I am not ready yet."""
        await self._shares.learn(t, 0.0)

    async def measure(self) -> None:
        """Find out how fast I compute, before I have anything to lose."""
        await self.probe([self.pipeline.micro] * MEASURED)

    async def probe(self, sizes: Sequence[int]) -> None:
        """Between steps, compute micro-batches of these sizes, time the last one, and discard the gradients."""
        loaded, pipeline = self.pipeline.ingredients, self.pipeline
        model = None if loaded is None else loaded.model
        buffers = [] if model is None else [(b, b.detach().clone()) for b in model.buffers()]
        if self._world.numeric:
            self._close(0)
        step = Step(pipeline, 0, [range(size) for size in sizes], lambda key: None)
        await step.go()
        for block in self._blocks.values():
            block.drop()
        for buffer, before in buffers:
            fill(buffer, before)
        self._computed, self._seconds = sizes[-1], step.clock[-1] - step.clock[-2]
        self.pace.note(self._computed, self._seconds, only=True)

    def _close(self, t: int) -> None:
        """Passes may read the parameters from now on."""
        me, shares, island = self.pipeline.route.name, self._shares.now, self._plan.island
        weighed = self._world.open and self._mixing.traits.weighs  # fixed-membership runs keep their results
        length = cache(lambda traits: 1.0 if weighed else step_length(traits, shares, me, island))
        for stage in self.pipeline.stages.values():
            stage.watch.begin()
        for block in self._blocks.values():
            block.lr = self._rate(t) * length(mixing_of(self._mixing, block).traits)

    def _micros(self, t: int) -> list[Sequence[int]]:
        """The micro-batches of step `t`; empty ones are others', on routes that share devices with mine."""
        pipeline, me = self.pipeline, self._world.me
        if not pipeline.paths.turns:
            return micro_batches(self._samples(t), pipeline.micro)
        mine = {
            n: micro_batches(self._samples(t, route.name), pipeline.micro)
            for n, route in enumerate(self._plan.routes)
            if me in route.devices
        }
        return [mine[n][k] if n in mine else () for n, k in pipeline.paths.turns]

    def _samples(self, t: int, route: str | None = None) -> Sequence[int]:
        """My route's part of the global batch of step `t`, or that of the one with this name."""
        name, loaded = route or self.pipeline.route.name, self.pipeline.ingredients
        if loaded is None:
            return range(self._shares.now[name])
        return samples_at(loaded.corpus.train, self.pipeline.job.run.seed, self.drawn.spans(t, name))
