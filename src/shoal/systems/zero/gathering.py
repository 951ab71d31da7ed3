"""Sharded parameters: a device holds those of its current stage and the next, and fetches the others when it turns to
them (`shoal.systems.zero.zero`). A stage that lends a tied parameter is held for the whole step."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Any, cast

from shoal.core.plan import Plan
from shoal.core.state import Block
from shoal.core.world import Work, World
from shoal.mixing import Mixing
from shoal.mixing.capabilities import Gathering
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.setup import Executor, ModelPart, Parts
from shoal.runtime.step.stage import Stage
from shoal.runtime.step.step import Computation, Ready, Step
from shoal.runtime.step.trainer import Trainer


class GatheringExecutor(Executor):
    """Shards the parameters of a pipeline that does not offload them. All workers of a run decide alike."""

    def _trainer(self, pipeline: Pipeline, local: ModelPart, before: Parts | None, **components: Any) -> Trainer:
        resident = all(segment.memory == "resident" for route in self.plan.routes for segment in route.segments)
        if components["mixing"].traits.gathers and self.plan.pipelined and resident:
            return GatheringTrainer(self.world, self.plan, pipeline, **components)
        return super()._trainer(pipeline, local, before, **components)


class GatheringTrainer(Trainer):
    """A `Trainer` whose workers lack some parameters between steps. `Mixing.settle` fetches them."""

    def __init__(self, world: World, plan: Plan, pipeline: Pipeline, *, mixing: Mixing, **parts: Any) -> None:
        super().__init__(world, plan, pipeline, mixing=mixing, **parts)
        cast(Gathering, mixing).shard_parameters()

    def _computation(self, t: int, micros: list[Sequence[int]], ready: Ready) -> Computation:
        step = _GatheringStep(self.pipeline, t, micros, ready, drops=self._drops, on_sent=self._on_sent)
        step.mixing = cast(Gathering, self.mixing)
        return step


class _GatheringStep(Step):
    mixing: Gathering
    _turns: deque[int]
    """The stages of the remaining computations, without immediate repetitions."""

    async def run(self) -> None:
        last = {action.stage: action for action in self.order}
        computed = [each for each in self.order if self.micros[each.microbatch] or each is last[each.stage]]
        self._turns = deque(place for place, _ in groupby(action.stage for action in computed))
        await self.mixing.hold(self.t, self._lent(), self._blocks_of_turn(0))
        await super().run()
        await self.mixing.hold(self.t, (), ())

    async def _forward(self, stage: Stage, m: int) -> None:
        await self._turn_to(stage)
        await super()._forward(stage, m)

    async def _compute[T](
        self, stage: Stage, compute: Callable[[], T], work: Work, timing: T, *, ends: bool, from_hooks: bool = False
    ) -> T:
        await self._turn_to(stage)
        await self.mixing.allocate_gradients(stage.watch.blocks)
        return await super()._compute(stage, compute, work, timing, ends=ends, from_hooks=from_hooks)

    async def _turn_to(self, stage: Stage) -> None:
        while self._turns and self._turns[0] != stage.place:
            self._turns.popleft()
        await self.mixing.hold(self.t, (*self._lent(), *stage.watch.blocks), self._blocks_of_turn(1))

    def _blocks_of_turn(self, number: int) -> Sequence[Block]:
        return self.pipeline.stages[self._turns[number]].watch.blocks if number < len(self._turns) else ()

    def _lent(self) -> list[Block]:
        return [block for stage in self.pipeline.stages.values() if stage.lent_edges for block in stage.watch.blocks]


kind = "worker"
strategy = GatheringExecutor
