"""Trains one LoRA factor at a time, so that averaging is exact; see `shoal.models.adapters.lora`.

Steps are divided into phases: even ones train B and odd ones A. Between phases all workers average their parameters, so
the frozen factor is bit-identical everywhere throughout a phase, whatever the synchronisation algorithm does.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from shoal.core.plan import Plan
from shoal.core.state import Block
from shoal.core.world import Tag, Work
from shoal.job import Job
from shoal.mixing import Mixing
from shoal.mixing.federated import Federated
from shoal.models.adapters.lora import Factor, factors
from shoal.runtime.loop.consensus import mean_of
from shoal.runtime.loop.epoch_loop import LoopHook, Training

MEET = "factors-meet"


@dataclass(frozen=True, slots=True)
class Phases:
    """The schedule of the two LoRA factors.

    Args:
        steps: the length of a phase.
        meets: false if the synchronisation algorithm itself makes all workers equal at the end of each phase.
    """

    steps: int
    meets: bool = True

    def next(self, t: int) -> int:
        """The first step from `t` on before which a phase ends."""
        return max(1, -(-t // self.steps)) * self.steps


class AlternatingFactors(LoopHook):
    """Enables gradients only for the factor of the current phase, and averages the workers between phases."""

    def __init__(self, training: Training, phases: Phases) -> None:
        self._training = training
        self._phases = phases

    async def prepare_step(self, t: int) -> None:
        if self._phases.meets and t > 0 and t % self._phases.steps == 0:
            await self._meet(t)
        trained: Factor = "A" if t // self._phases.steps % 2 else "B"
        if (loaded := self._training.parts.loaded) is not None:
            for factor, parameters in factors(loaded.model).items():
                for parameter in parameters:
                    parameter.requires_grad_(factor == trained)

    async def _meet(self, t: int) -> None:
        """Shut the synchronisation algorithm down, average all buckets, and rebuild it."""
        training = self._training
        await training.pause()
        parts = training.parts
        for block in parts.blocks:
            await self._mean(block, t)
        rebuilt = training.run_options.executor(training.world, training.job, training.plan).assemble(before=parts)
        rebuilt.trainer.restore_tuned_state(parts.trainer.tuned_state())
        rebuilt.trainer.drawn = parts.trainer.drawn
        training.replace_parts(rebuilt)

    async def _mean(self, block: Block, t: int) -> None:
        world = self._training.world
        work = Work(MEET, touched_bytes=2.0 * block.nbytes, lane="update")
        mean = await world.run(lambda: block.x.detach().clone(), work, timing=block.x)
        await mean_of(world, mean, block.owners.peers, Tag(MEET, t, block.key), nbytes=block.nbytes)
        await world.run(partial(block.step, mean, 0.0), work)


def phases_of(job: Job, plan: Plan, mixing: Mixing, *, adaptive: bool) -> Phases | None:
    """The job's LoRA phases; None without alternating LoRA, or if replicas are equal after every step.

    Args:
        adaptive: the run chooses its own synchronisation, whose rounds are short enough to train both factors.

    Raises:
        UserError: devices hold parts of the model.
    """
    adapt = job.model.adapt
    traits = mixing.traits
    if adapt.name == "none" or adapt.average != "alternate" or traits.replicas_equal or not traits.agrees:
        return None
    if adaptive:
        return None
    if plan.pipelined:
        hint = 'write "frozen-a", or mixing.name = "all-reduce"'
        raise job.error("model.adapt.average", "alternating factors need the whole model on every device", hint=hint)
    if isinstance(mixing, Federated):  # whole rounds, so that local models are never averaged in the clear
        period = mixing.options.period
        return Phases(-(-adapt.turn // period) * period, meets=False)
    return Phases(adapt.turn)
