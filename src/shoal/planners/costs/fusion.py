"""The effect of ``plan.fuse`` on a data-parallel plan: less computation, and later gradients."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import accumulate

from shoal.cluster import Cluster
from shoal.core.fusion import NO_COMPILER, allows_fusion, can_compile
from shoal.core.plan import Plan
from shoal.core.state.layout import FORWARD_SHARE
from shoal.job import AUTO, Job
from shoal.planners.costs.profile import named


def fused(plan: Plan, order: Sequence[str], regions: Collection[str], gain: float) -> Plan:
    """`plan` with the modules `regions` compiled. As for `BlockSpec.ready`, time is taken to follow elements.

    Args:
        order: the trainable parameters, first gradient first.
        gain: the share of a region's time that compiling saves.
    """
    numel = {piece.name: piece.numel for block in plan.blocks for piece in block.slices}
    total, ready = sum(numel.values()) or 1, dict[str, float]()
    elements = dict(zip(order, accumulate(numel[name] for name in order), strict=True))
    for region in regions:
        inside = [name for name in order if name.startswith(f"{region}.")]
        ready |= dict.fromkeys(inside, FORWARD_SHARE + (1 - FORWARD_SHARE) * elements[inside[-1]] / total)
    blocks = tuple(
        replace(block, ready=min(1.0, max(block.ready, *(ready.get(piece.name, 0.0) for piece in block.slices))))
        for block in plan.blocks
    )
    costs, left = plan.costs, 1.0 - gain * sum(numel[name] for name in ready) / total
    costs = replace(costs, forward_flops=costs.forward_flops * left, backward_flops=costs.backward_flops * left)
    return replace(plan, blocks=blocks, costs=costs)


def with_measured_gain(job: Job, cluster: Cluster) -> Job:
    """`job` with its profile's gain and compile time, unless it sets them: the worst of the cluster's kinds of devices.

    Raises:
        UserError: the profile cannot be read.
    """
    found = named(job) if job.plan.fuse else None
    wanted = {(device.kind, job.run.precision, job.plan.fuse_backend) for device in cluster.devices}
    timings = [] if found is None else [timing for timing in found[1].fusion if timing.key in wanted]
    if not timings:
        return job
    measured = {"fuse_gain": min(each.gain for each in timings), "fuse_time": max(each.compile_s for each in timings)}
    return job.with_values({f"plan.{key}": measured[key] for key in measured.keys() - job.plan.model_fields_set})


def fusion_notes(job: Job, plan: Plan) -> list[str]:
    """What becomes of ``plan.fuse``, for the user."""
    settings = job.plan
    if settings.fuse is None:
        return []
    if settings.fuse == AUTO:
        return ["no operator fusion: an elastic run does not search for regions; name them in plan.fuse"]
    if not allows_fusion(plan):
        return ["no operator fusion: it needs a data-parallel plan without activation checkpointing or offloading"]
    if not can_compile(settings.fuse_backend):
        return [NO_COMPILER]
    if not settings.fuse:
        return [f"no operator fusion: in {job.run.steps:,} steps it is not predicted to repay its compile time"]
    return [f"operator fusion: the first step compiles {', '.join(settings.fuse)} with {settings.fuse_backend}"]
