"""float16 in one member's stages of a pool with ``run.precision = "auto"``, if its GPU has no bfloat16.

The loss scale is this member's own: it scales the gradients that it receives, and sends true ones. A forward pass that
overflows is repeated in float32, in which the member then stays. A backward pass cannot be repeated, so the buckets
that its overflow reaches miss that step's update. The scale therefore starts low, and falls steeply.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor, nn

from shoal.core.plan import Plan
from shoal.core.state.loss_scale import MINIMUM, LossScale
from shoal.core.world import Work, World
from shoal.devices import gpu
from shoal.devices.torch_private import BatchNormBase
from shoal.job import AUTO, Job
from shoal.runtime.hooks.own_float16 import Float16Pipeline, Float16State
from shoal.runtime.step.meter import Tally
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.predictions import Predictions
from shoal.runtime.step.setup import Executor, ModelPart, Parts
from shoal.runtime.step.stage import Inputs, Stage
from shoal.runtime.step.step import Computation, Ready
from shoal.runtime.step.trainer import Trainer
from shoal.tensors.finite import finite

HEADROOM = 16.0
"""A stage's scale is this many times lower than that of a whole model, and falls as much with an overflow."""


def suits(world: World, job: Job, plan: Plan) -> bool:
    """Whether this worker's stages compute in float16. They must run the model's own modules, and exchange no
    gradients of tied parameters."""
    if not (world.numeric and job.run.precision == AUTO and gpu.prefers_float16(world.device)):
        return False
    shares_gradients = any(edge.per_step and edge.gradient for edge in plan.route_of(world.me).edges)
    return all(segment.span is not None for segment in plan.segments_of(world.me)) and not shares_gradients


class StagePipeline(Float16Pipeline):
    received_overflow = False
    sent_overflow = False
    """Whether a gradient of this step was not finite when it came, and when it left."""

    def forward(
        self, stage: Stage, t: int, m: int, samples: Sequence[int], values: Mapping[str, Tensor], *, split: bool = False
    ) -> dict[str, Tensor]:
        compute = partial(super().forward, stage, t, m, samples, values, split=split)
        return self._widening(compute, t, values, self.trained)

    def evaluate(
        self, stage: Stage, values: Mapping[str, Tensor], inputs: Inputs, model: nn.Module, *, counted: bool
    ) -> dict[str, Tensor]:
        compute = partial(super().evaluate, stage, values, inputs, model, counted=counted)
        return self._widening(compute, inputs.step, values, self.evaluated)

    def _widening(
        self, compute: Callable[[], dict[str, Tensor]], t: int, values: Mapping[str, Tensor], counter: Predictions
    ) -> dict[str, Tensor]:
        """The outputs of a forward pass on `values`; in float32, if they overflow."""
        count = counter.count
        outputs = compute()
        if self.state.precision != "float16" or _are_finite(outputs.values()) or not _are_finite(values.values()):
            return outputs
        counter.rewind(count)
        self.state.precision = "float32"
        outputs = compute()
        self.state.conclude(t, finite=_are_finite(outputs.values()))
        return outputs

    def backward(
        self, stage: Stage, t: int, m: int, samples: Sequence[int], gradients: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        is_own = any(self.paths.at(k, m) == self.world.me for edge in stage.output_edges for k in edge.targets)
        self.received_overflow |= not is_own and not _are_finite(gradients.values())
        scaled = {name: gradient.float() * self.loss_scale for name, gradient in gradients.items()}
        computed = super().backward(stage, t, m, samples, scaled)
        self.sent_overflow |= not _are_finite(computed.values())
        return {name: gradient.float() / self.loss_scale for name, gradient in computed.items()}


class StageTrainer(Trainer):
    @property
    def _stages(self) -> StagePipeline:
        assert isinstance(self.pipeline, StagePipeline)
        return self.pipeline

    def _computation(self, t: int, micros: list[Sequence[int]], ready: Ready) -> Computation:
        pipeline = self._stages
        pipeline.received_overflow = pipeline.sent_overflow = False
        pipeline.loss_scale = pipeline.state.scale.value / HEADROOM
        return super()._computation(t, micros, ready)

    async def _train(self, t: int) -> Tally:
        tally = await super()._train(t)
        pipeline = self._stages
        state = pipeline.state
        if state.precision != "float16" or pipeline.received_overflow:
            return tally
        sums = [block.own_sum for block in self.blocks]
        if not pipeline.sent_overflow and await self.world.run(partial(_are_finite, sums), Work("norm")):
            state.scale = state.scale.after(t, overflowed=False)
            return tally
        self.world.event("overflow", step=t, scale=pipeline.loss_scale)
        if pipeline.loss_scale > MINIMUM:
            state.scale = LossScale(max(MINIMUM * HEADROOM, state.scale.value / HEADROOM), t + 1)
        else:
            state.precision = "float32"
            state.conclude(t, finite=True)
        return tally


def _are_finite(tensors: Iterable[Tensor]) -> bool:
    return all(finite(tensor) for tensor in tensors if tensor.is_floating_point())


@dataclass(frozen=True, slots=True)
class StageExecutor(Executor):
    state: Float16State

    def _pipeline(self, world: World, before: Parts | None, **components: Any) -> Pipeline:
        pipeline = StagePipeline(world, self.job, self.plan, **components)
        pipeline.state = self.state
        assert pipeline.loaded is not None
        if any(isinstance(module, BatchNormBase) for module in pipeline.loaded.model.modules()):
            self.state.precision = "float32"  # an overflow would stay in its running statistics
        return pipeline

    def _trainer(self, pipeline: Pipeline, local: ModelPart, before: Parts | None, **components: Any) -> Trainer:
        return StageTrainer(self.world, self.plan, pipeline, **components)
