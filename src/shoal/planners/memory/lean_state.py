"""Which jobs take lean state (`shoal.memory.lean`), and the sizes of their vectors."""

from __future__ import annotations

import math
from collections.abc import Sequence

from torch import nn

from shoal import mixing
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.pass_times import micro_batch_seconds, micro_batch_sizes, update_s
from shoal.core.plan import Plan, Route
from shoal.core.state.matrices import divide
from shoal.core.streaming import LEAN, refusal
from shoal.devices.gpu import AUTOCAST
from shoal.job import AUTO, Job
from shoal.memory import MOMENTUM_DTYPE, WORKING_DTYPE, LeanSizes, castable
from shoal.mixing.deltas.agreed import ROUND_SLABS, SLAB
from shoal.planners.memory.overhead import is_miniature
from shoal.utils import registry
from shoal.utils.registry import Chosen

PLACES: Sequence[Chosen] = (LEAN, {"name": LEAN, "offload_weights": True})
USUAL_CLUB = 8
ADAMW_MOMENTS = 2
ADAMW_TEMPORARIES = 1
MUON_TEMPORARIES = 5
"""In units of the parameter that is being updated."""


def lean_choices(job: Job, cluster: Cluster, model: nn.Module) -> Sequence[Chosen]:
    """The forms of lean state among which the planner chooses; none if the job is not to have it."""
    if job.memory.name == LEAN:
        return [job.memory.chosen]
    return PLACES if prefers_lean_state(job, cluster) and not is_miniature(model) else ()


def prefers_lean_state(job: Job, cluster: Cluster) -> bool:
    """Whether it is the default for a model of any notable size. Its types were tried only with the fused kernels."""
    if job.memory.name != AUTO or job.model.kernels != "fused" or job.plan.fuse or obstacle(job):
        return False
    return all(device.kind != "cpu" and refusal(job, LEAN, device.kind) is None for device in cluster.devices)


def obstacle(job: Job) -> str:
    """What lean state needs and `job` lacks; empty if nothing."""
    planner = registry.load("planners", job.plan.name)
    if not getattr(planner, "whole", False) or getattr(planner, "spreads", False):
        return 'plan.name = "data-parallel"'
    if job.optimizer.name != "muon" or job.model.adapt.name != "none":
        return 'optimizer.name = "muon" for all weights'
    may_change = job.mixing.undecided or job.mixing.group
    if may_change or mixing.traits_of(job.mixing.name, job.options.get("mixing")).lean_bytes is None:
        return "exact gradients from all-reduce or adaptive, or streamed deltas"
    return ""


def usual_step_s(job: Job, cluster: Cluster, plan: Plan) -> float:
    """The time by which lean plans are compared. A worker that may stream deltas has only a part of its planned
    samples once its friends have joined, so its update weighs more."""
    may_stream = mixing.traits_of(job.mixing.name, job.options.get("mixing")).lean_bytes
    micro = job.batch.micro

    def step_s(route: Route) -> float:
        (segment,) = route.segments
        device = cluster.device(segment.device)
        sizes = micro_batch_sizes(math.ceil(route.share / (USUAL_CLUB if may_stream else 1)), micro)
        return sum(micro_batch_seconds(device, plan, segment, sizes, micro)) + update_s(device, plan, segment)

    return max(map(step_s, plan.routes))


def cast_names(job: Job, model: nn.Module) -> set[str]:
    """The parameters whose working copies have 16 bits."""
    return castable(model) if AUTOCAST.get(job.run.precision) == WORKING_DTYPE else set()


def lean_sizes(job: Job, model: nn.Module) -> LeanSizes:
    item = loading.DTYPES[job.run.precision].itemsize
    sizes = {name: p.numel() for name, p in model.named_parameters() if p.requires_grad}
    hidden = divide(model).hidden
    cast = sum(sizes[name] for name in cast_names(job, model))
    elements = sum(sizes.values())

    def optimizer_bytes(name: str) -> int:
        return sizes[name] * (MOMENTUM_DTYPE.itemsize if name in hidden else ADAMW_MOMENTS * item)

    algorithm_bytes = mixing.traits_of(job.mixing.name, job.options.get("mixing")).lean_bytes or 0.0
    temporaries = (size * (MUON_TEMPORARIES if name in hidden else ADAMW_TEMPORARIES) for name, size in sizes.items())
    bucket = job.mixing.bucket_bytes
    bucket_bytes = min(item * elements, bucket if isinstance(bucket, int) else max(bucket))
    visits = sorted(max(item * size + optimizer_bytes(name), 2 * bucket_bytes) for name, size in sizes.items())
    return LeanSizes(
        cast_bytes=WORKING_DTYPE.itemsize * cast,
        uncast_bytes=item * (elements - cast),
        optimizer_bytes=sum(map(optimizer_bytes, sizes)),
        algorithm_bytes=algorithm_bytes * elements,
        round_bytes=ROUND_SLABS * item * min(SLAB, elements) if algorithm_bytes else 0.0,
        update_bytes=item * max(temporaries),
        visit_bytes=visits[-1] + 2 * visits[max(0, len(visits) - 3)],  # the head and the embedding are not neighbours
    )
