"""Transfer windows: a step begins before the updates of the previous one have ended (`shoal.systems.caramel.caramel`).

The first forward pass waits for a bucket's update just before the first operator that takes one of its parameters.
When the pass ends it waits for the rest, since the backward pass writes to their gradient buffers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from shoal.core.loading import LoadedJob
from shoal.core.plan import Plan
from shoal.core.state import Block
from shoal.core.state.layout import FORWARD_SHARE
from shoal.core.world import Key, Message, Payload, Peer, Task, Work, World
from shoal.job import Job
from shoal.mixing import Mixing
from shoal.mixing.capabilities import Windowed
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.setup import Executor, ModelPart, Parts
from shoal.runtime.step.stage import Stage
from shoal.runtime.step.step import Computation, Ready, Step
from shoal.runtime.step.trainer import Trainer


class WindowedExecutor(Executor):
    """Lets updates outlast their step if the job allows that."""

    def _trainer(self, pipeline: Pipeline, local: ModelPart, before: Parts | None, **components: Any) -> Trainer:
        if _has_windows(self.world, self.job, self.plan, components["mixing"], local.loaded):
            return WindowedTrainer(self.world, self.plan, pipeline, **components)
        return super()._trainer(pipeline, local, before, **components)


def _has_windows(world: World, job: Job, plan: Plan, mixing: Mixing, loaded: LoadedJob | None) -> bool:
    """Whether updates may outlast their step. All workers of a run get the same answer."""
    if not mixing.traits.windows or world.open or plan.pipelined or job.run.precision == "float16":
        return False
    timed = job.batch.adapt_every or job.batch.drop_after is not None  # waiting would count as computing
    offloads = any(segment.memory != "resident" for route in plan.routes for segment in route.segments)
    scripted = loaded is not None and any(isinstance(m, torch.jit.ScriptModule) for m in loaded.model.modules())
    return not (timed or offloads or scripted or job.plan.fuse)


class WindowedTrainer(Trainer):
    """A `Trainer` whose steps return before their updates. `Mixing.settle` waits for those."""

    def __init__(self, world: World, plan: Plan, pipeline: Pipeline, *, mixing: Mixing, **parts: Any) -> None:
        super().__init__(world, plan, pipeline, mixing=mixing, **parts)
        self._windowed = cast(Windowed, mixing)
        self._windowed.open_windows()
        self._pending: dict[Key, Task[None]] = {}

    async def _await_updates(self, updates: Mapping[Key, Task[None]]) -> None:
        self._pending = dict(updates)
        self._windowed.defer(updates)

    def _prepare_step(self, t: int) -> None:
        async def prepare(block: Block, update: Task[None]) -> None:
            await update
            block.lr = self._rate(t)
            block.close()

        if not self._pending:
            super()._prepare_step(t)
        for key, update in self._pending.items():
            self._pending[key] = self.world.spawn(prepare(self._blocks[key], update), "update")

    def _computation(self, t: int, micros: list[Sequence[int]], ready: Ready) -> Computation:
        step = _WindowedStep(self.pipeline, t, micros, ready, drops=self._drops, on_sent=self._on_sent)
        step.pending = {self._blocks[key]: update for key, update in self._pending.items()}
        return step


class _WindowedStep(Step):
    """A `Step` of an uncut model, whose first computation waits for the `pending` updates as it needs them."""

    pending: Mapping[Block, Task[None]]
    _waits: Mapping[Block, Callable[[], None]] = {}

    async def _compute[T](
        self, stage: Stage, compute: Callable[[], T], work: Work, timing: T, *, ends: bool, from_hooks: bool = False
    ) -> T:
        pending = self.pending
        self.pending = {}
        waits = {block: wait for block, task in pending.items() if (wait := self.world.waiter(task)) is not None}
        if waits and self.micros[0]:
            self._waits = waits
        elif pending:
            work = await self._wait_in_advance(stage, work, pending)
        return await super()._compute(stage, compute, work, timing, ends=ends, from_hooks=from_hooks)

    def _compute_forward(
        self, stage: Stage, m: int, values: Mapping[str, Message | Tensor | None]
    ) -> tuple[dict[str, Tensor], dict[tuple[str, Peer], Payload]]:
        waits = self._waits
        self._waits = {}
        if not waits:
            return super()._compute_forward(stage, m, values)
        with BeforeFirstUse({id(p): wait for block, wait in waits.items() for p in block.params}):
            outputs = super()._compute_forward(stage, m, values)
        for wait in waits.values():
            wait()
        return outputs

    async def _wait_in_advance(self, stage: Stage, work: Work, pending: Mapping[Block, Task[None]]) -> Work:
        """Where a computation cannot wait, spend the time of its forward pass between the waits. Returns the rest.

        Parameters are taken to be used in the reverse order of their gradients.
        """
        spent = 0.0
        for block in sorted(pending, key=lambda block: -block.spec.ready):
            used = (1.0 - block.spec.ready) * FORWARD_SHARE / (1.0 - FORWARD_SHARE)
            if used > spent and not pending[block].done():
                await self.world.run(lambda: None, replace(_part(work, used - spent), label="forward", seed=()))
                spent = used
            await pending[block]
        marks = {key: (share - spent) / (1.0 - spent) for key, share in stage.marks.items()}
        return replace(_part(work, 1.0 - spent), marks=marks)


def _part(work: Work, share: float) -> Work:
    return replace(work, flops=work.flops * share, touched_bytes=work.touched_bytes * share, passes=work.passes * share)


class BeforeFirstUse(TorchFunctionMode):
    """Calls ``waits[id(tensor)]`` before the first torch function that takes the tensor.

    Hooks on modules would miss a parameter that is used outside its own module, as by a tied head or a fused kernel.
    """

    def __init__(self, waits: dict[int, Callable[[], None]]) -> None:
        super().__init__()
        self._waits = waits

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self._waits:
            self._await((args, *kwargs.values()))
        return func(*args, **kwargs)

    def _await(self, values: Sequence[Any]) -> None:
        for value in values:
            if isinstance(value, list | tuple):
                self._await(value)
            elif (wait := self._waits.pop(id(value), None)) is not None:
                wait()


kind = "worker"
strategy = WindowedExecutor
