"""Trains one LoRA factor at a time, so that averaging is exact; see `shoal.models.lora`.

Steps are divided into phases: even ones train B and odd ones A. Between phases all workers average their parameters, so
the frozen factor is bit-identical everywhere throughout a phase, whatever the synchronisation algorithm does.
"""

from __future__ import annotations

from functools import partial

from shoal.core.plan import Plan
from shoal.core.state import Block
from shoal.core.world import Tag, Work, World
from shoal.job import Job
from shoal.mixing.federated import Federated
from shoal.models.lora import Factor, factors
from shoal.runtime.elastic.tuning import is_adaptive
from shoal.runtime.loop.consensus import mean_of
from shoal.runtime.step.setup import Parts, assemble

MEET = "factors-meet"


class AlternatingPhases:
    """Alternates between training the two LoRA factors.

    Args:
        steps: the length of a phase.
        meets: false if the synchronisation algorithm itself makes all workers equal at the end of each phase.
    """

    def __init__(self, world: World, steps: int, *, meets: bool = True) -> None:
        self._world, self._steps, self._meets = world, steps, meets

    def ends(self, t: int) -> bool:
        """Whether the workers `meet` before step `t`."""
        return self._meets and t > 0 and t % self._steps == 0

    def next(self, t: int) -> int:
        """The first step from `t` on before which a phase ends."""
        return max(1, -(-t // self._steps)) * self._steps

    def begin(self, t: int, parts: Parts) -> None:
        """Before step `t`, enable gradients for the factor of its phase only."""
        now: Factor = "A" if t // self._steps % 2 else "B"
        if parts.loaded is not None:
            for factor, parameters in factors(parts.loaded.model).items():
                for parameter in parameters:
                    parameter.requires_grad_(factor == now)

    async def meet(self, t: int, job: Job, plan: Plan, parts: Parts) -> Parts:
        """Average all buckets and rebuild the synchronisation algorithm, which the caller has shut down."""
        for block in parts.blocks:
            await self._mean(block, t)
        rebuilt = assemble(self._world, job, plan, before=parts)
        rebuilt.trainer.keep(parts.trainer.learned())
        rebuilt.trainer.drawn, rebuilt.trainer.pace = parts.trainer.drawn, parts.trainer.pace
        return rebuilt

    async def _mean(self, block: Block, t: int) -> None:
        work = Work(MEET, touched_bytes=2.0 * block.nbytes, lane="update")
        mean = await self._world.run(lambda: block.x.detach().clone(), work, timing=block.x)
        await mean_of(self._world, mean, block.owners.peers, Tag(MEET, t, block.key), nbytes=block.nbytes)
        await self._world.run(partial(block.step, mean, 0.0), work)


def freeze_a(job: Job, parts: Parts, *, rests: bool) -> None:
    """Freeze A during the local steps of an adaptive run. A then stays equal everywhere without averaging barriers."""
    if parts.loaded is not None and job.model.adapt.name != "none" and job.model.adapt.average == "alternate":
        for parameter in factors(parts.loaded.model)["A"]:
            parameter.requires_grad_(not rests)


def phases_of(world: World, job: Job, plan: Plan, parts: Parts) -> AlternatingPhases | None:
    """The job's LoRA phases; None without alternating LoRA, or if replicas are equal after every step.

    Raises:
        UserError: devices hold parts of the model.
    """
    adapt, traits = job.model.adapt, parts.mixing.traits
    if adapt.name == "none" or adapt.average != "alternate" or traits.replicas_equal or not traits.agrees:
        return None
    if world.open and is_adaptive(job):  # see `freeze_a`
        return None
    if plan.pipelined:
        hint = 'write "frozen-a", or mixing.name = "all-reduce"'
        raise job.error("model.adapt.average", "alternating factors need the whole model on every device", hint=hint)
    if isinstance(parts.mixing, Federated):  # whole rounds, so that local models are never averaged in the clear
        period = parts.mixing.options.period
        return AlternatingPhases(world, -(-adapt.turn // period) * period, meets=False)
    return AlternatingPhases(world, adapt.turn)
