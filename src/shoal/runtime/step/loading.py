"""Loads one device's part of a model: build a skeleton, prune it, and read the remaining weights."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from shoal.core import loading
from shoal.core.loading import LoadedJob
from shoal.core.plan import BlockSpec, Plan
from shoal.core.world import World
from shoal.job import Job
from shoal.memory import unspill
from shoal.runtime.experts.local_experts import elsewhere, free_parameters
from shoal.runtime.step.offloading import OffloadManager
from shoal.runtime.step.partition import partition
from shoal.utils.placeholders import materialize

if TYPE_CHECKING:
    from shoal.core.graph.operators.capture import Captured


def load_part(
    world: World, job: Job, plan: Plan, specs: Sequence[BlockSpec], offload: OffloadManager
) -> tuple[LoadedJob, list[tuple[str, str]], Captured | None]:
    """Returns the job with only this device's tensors loaded and placed, a description of the whole model, and the
    operator graph if the stages need it.

    Args:
        specs: this device's buckets.

    Raises:
        UserError: the model cannot be loaded, or the plan is of another one.
    """
    if plan.experts is not None and any(offload.home(spec) is not None for spec in specs):
        raise job.error("memory.name", "distributed experts cannot be offloaded", hint='write "resident"')
    mine = plan.segments_of(world.me)
    cut = bool(mine[0].ops)
    spills = (cut or plan.experts is not None) and not offload.on_disk
    loaded = loading.unloaded(job) if spills else loading.skeleton(job, within=offload.building())
    described = loading.describe(loaded.model, loading.checkpoint_digest(job))
    loaded, captured = partition(job, plan, loaded, mine, specs, world.device) if cut else (loaded, None)
    for expert in elsewhere(plan, loaded.model, world.me):
        free_parameters(expert)
    if spills:
        unspill(loaded.model, offload.place)
    materialize(loaded.model, offload.place)
    offload.arrange(loaded.model, specs)
    return loaded, described, captured
