"""The interface between an elastic run and the trainer of a member's replica."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import cast

from shoal.core.plan import Plan
from shoal.core.state import Block
from shoal.core.state import transfer as bucket_state
from shoal.core.state.transfer import State
from shoal.core.streaming import has_lean_state
from shoal.core.world import Peer, World
from shoal.data import Drawn
from shoal.data.shards.corpus import BlockWindows
from shoal.elastic.reports import Compute
from shoal.elastic.speed import SpeedMeter
from shoal.elastic.timing import Probes
from shoal.mixing import Mixing
from shoal.mixing.capabilities import Lagging
from shoal.runtime.step.handshake import align_members, brief
from shoal.runtime.step.setup import Executor, Parts, hello


@dataclass(frozen=True, slots=True)
class Participant:
    """A replica's buckets and buffers, its speed, the samples that it has drawn, and the boundaries of its steps.

    Args:
        parts: the parts with which the run loop takes the steps.
        first_plan: the run's initial plan.
        executor: selects the executor of a plan.
    """

    parts: Parts
    first_plan: Plan
    executor: Callable[[World, Plan], Executor]

    @property
    def blocks(self) -> Sequence[Block]:
        return self.parts.blocks

    @property
    def mixing(self) -> Mixing:
        return self.parts.mixing

    def buffers(self) -> State:
        assert self.parts.loaded is not None
        return bucket_state.buffers(self.parts.loaded.model)

    def take_buffers(self, state: State) -> None:
        assert self.parts.loaded is not None
        bucket_state.take_buffers(self.parts.loaded.model, state)

    async def measure(self, speed: SpeedMeter, *, waiting: int) -> None:
        """Time passes for whatever `speed` lacks, the more briefly the more other members are `waiting`."""
        probes = Probes(self.parts.trainer, speed)
        await (probes.measure_briefly(1 + waiting) if waiting else probes.measure_alone())

    async def measure_again(self, speed: SpeedMeter) -> float:
        """Replace the timings of `speed` by that of one short pass. Returns its seconds."""
        return await Probes(self.parts.trainer, speed).measure_again()

    def compute(self, speed: SpeedMeter) -> Compute:
        """The speed and the micro-batch size for this member's report."""
        pipeline = self.parts.trainer.pipeline
        is_lean = any(map(has_lean_state, self.parts.trainer.plan.segments_of(pipeline.world.me)))
        return replace(speed.report(), is_rough=pipeline.generates, micro=pipeline.micro, is_lean=is_lean)

    @property
    def holds_whole_model(self) -> bool:
        """False if other members hold some of its experts."""
        return self.parts.trainer.holds_whole_model

    @property
    def drawn(self) -> Drawn:
        """The samples of its group's steps."""
        return self.parts.trainer.drawn

    def draw(self, drawn: Drawn, speeds: Mapping[Peer, float]) -> None:
        """Take the samples of the next steps from `drawn`. Records of unequal cost are divided by `speeds`."""
        self.parts.trainer.drawn = drawn
        self.parts.trainer.speeds = dict(speeds)
        if self.parts.loaded is not None and isinstance(train := self.parts.loaded.corpus.train, BlockWindows):
            train.reads_ahead = not drawn.queues  # the next block of the order is then another worker's

    @property
    def skipped_steps(self) -> tuple[tuple[int, int], ...]:
        """Ranges of the steps that it has left to the others."""
        return self.parts.trainer.skipped_steps

    async def recover(self, t: int) -> int:
        """Complete or discard step `t`, whose tasks have ended. Returns the steps done."""
        if self.mixing.traits.lags:
            return await cast(Lagging, self.mixing).rewind(t)
        return await self.parts.trainer.recover(t)

    def digests(self) -> dict[str, str]:
        """Name → digest of each thing that must be equal at all members; empty in timing mode."""
        if self.parts.loaded is None:
            return {}
        return brief(hello(self.first_plan.with_memory_settings(), self.parts, []))

    async def align(self, world: World, digests: Mapping[Peer, Mapping[str, str]], example: Peer) -> bool:
        """Compare the members' `digests` and align their models with that of `example`, as `align_members` does."""
        return await align_members(world, digests, example, partial(hello, self.first_plan, self.parts, []))

    def replanned(self, world: World, plan: Plan) -> Participant:
        """The same model and buckets, for the peers of `world` and their `plan`."""
        return replace(self, parts=self.executor(world, plan).assemble(before=self.parts))
