"""float16 on one member of a run with ``run.precision = "auto"``, whose GPU has no bfloat16.

The other members never see an overflow, so no step is skipped. This member checks its gradients before it sends them,
and repeats its passes with a lower loss scale if they are not finite. A model that overflows in the forward pass, such
as T5 or Gemma 3, goes on in float32.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import nn

from shoal.core.plan import Plan
from shoal.core.state.loss_scale import MINIMUM, LossScale, newest
from shoal.core.world import Work, World
from shoal.devices import gpu
from shoal.job import AUTO, Job
from shoal.runtime.loop.reporting import Report
from shoal.runtime.step.evaluate import OnBatch
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.setup import Executor, ModelPart, Parts
from shoal.runtime.step.step import Computation, Ready
from shoal.runtime.step.trainer import Trainer
from shoal.tensors.storage import fill

WIDENED = "this model overflows in float16, so this machine computes in float32, which is slower"


def suits(world: World, job: Job, plan: Plan) -> bool:
    """Whether this worker computes the whole model in float16. For stages, see `shoal.runtime.hooks.stage_float16`."""
    whole = not plan.route_of(world.me).segments[0].ops
    return world.numeric and job.run.precision == AUTO and whole and gpu.prefers_float16(world.device)


@dataclass(slots=True)
class Float16State:
    """What a member has learned about its model, over all epochs. `tell` reports to its user."""

    tell: Callable[[Report], None]
    precision: str = "float16"
    scale: LossScale = field(default_factory=partial(newest, ()))

    def conclude(self, t: int, *, finite: bool) -> None:
        """After a trial in float32. If its result was not `finite` either, float16 was not the cause."""
        if finite:
            self.tell(Report(kind="note", fields={"step": t, "text": WIDENED}))
        else:
            self.precision = "float16"


class Float16Pipeline(Pipeline):
    state: Float16State

    def precision(self, *, graph: bool = False) -> AbstractContextManager[object]:
        return gpu.autocast(self.world.device, self.state.precision)


class Float16Trainer(Trainer):
    @property
    def state(self) -> Float16State:
        assert isinstance(self.pipeline, Float16Pipeline)
        return self.pipeline.state

    def _computation(self, t: int, micros: list[Sequence[int]], ready: Ready) -> Computation:
        if self.state.precision != "float16":
            return super()._computation(t, micros, ready)
        return _CheckedStep(self, t, partial(super()._computation, t, micros), ready)

    async def held_out(
        self, t: int, mean: nn.Module, *, own: bool, part: range | None = None, on_batch: OnBatch | None = None
    ) -> tuple[float, float]:
        loss, weight = await super().held_out(t, mean, own=own, part=part, on_batch=on_batch)
        if math.isfinite(loss) or self.state.precision != "float16":
            return loss, weight
        self.pipeline.evaluated.take()
        self.state.precision = "float32"
        loss, weight = await super().held_out(t, mean, own=own, part=part, on_batch=on_batch)
        self.state.conclude(t, finite=math.isfinite(loss))
        return loss, weight


class _CheckedStep:
    """A `Computation` that reports its buckets as ready only once all gradients are finite, or cannot be made so.

    Args:
        begin: makes an attempt, given its `Ready`.
    """

    def __init__(self, trainer: Float16Trainer, t: int, begin: Callable[[Ready], Computation], ready: Ready) -> None:
        self._trainer = trainer
        self._t = t
        self._begin = begin
        self._ready = ready
        self._sealed: list[Hashable] = []
        self._predictions = trainer.pipeline.trained.count
        self.clock: list[float] = []
        self.loss = 0.0
        self.weight = 0.0

    async def run(self) -> None:
        trainer = self._trainer
        state = trainer.state
        assert trainer.pipeline.loaded is not None
        buffers = [(buffer, buffer.detach().clone()) for buffer in trainer.pipeline.loaded.model.buffers()]
        scale = state.scale
        while not (finite := await self._attempt(scale.value)) and math.isfinite(self.loss) and scale.value > MINIMUM:
            trainer.world.event("overflow", step=self._t, scale=scale.value)
            scale = scale.after(self._t, overflowed=True)
            await self._discard(buffers)
        if finite:
            state.scale = scale.after(self._t, overflowed=False)
        else:
            await self._discard(buffers)
            state.precision = "float32"
            state.conclude(self._t, finite=await self._attempt(1.0))
        for key in self._sealed:
            self._ready(key)

    async def _attempt(self, scale: float) -> bool:
        """Compute the step's gradients with this loss scale. Returns whether they are finite."""
        trainer = self._trainer
        trainer.pipeline.loss_scale = scale
        self._sealed = []
        step = self._begin(self._sealed.append)
        await step.run()
        self.clock = step.clock
        self.loss = step.loss
        self.weight = step.weight
        return math.isfinite(self.loss) and await trainer.world.run(self._gradients_are_finite, Work("norm"))

    def _gradients_are_finite(self) -> bool:
        device = self._trainer.world.device
        return bool(torch.stack([block.own_sum.to(device) for block in self._trainer.blocks]).isfinite().all())

    async def _discard(self, buffers: Sequence[tuple[torch.Tensor, torch.Tensor]]) -> None:
        """Undo an attempt: its gradients, its predictions, and its changes to running statistics."""
        self._trainer.pipeline.trained.rewind(self._predictions)

        def discard() -> None:
            for block in self._trainer.blocks:
                block.drop()
            for buffer, before in buffers:
                fill(buffer, before)
            for stage in self._trainer.pipeline.stages.values():
                stage.watch.begin()

        await self._trainer.world.run(discard, Work("recover"))


@dataclass(frozen=True, slots=True)
class Float16Executor(Executor):
    state: Float16State

    def _pipeline(self, world: World, before: Parts | None, **components: Any) -> Pipeline:
        pipeline = Float16Pipeline(world, self.job, self.plan, **components)
        pipeline.state = self.state
        return pipeline

    def _trainer(self, pipeline: Pipeline, local: ModelPart, before: Parts | None, **components: Any) -> Trainer:
        return Float16Trainer(self.world, self.plan, pipeline, **components)
