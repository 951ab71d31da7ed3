"""The memory traffic of a whole model's passes and updates on a GPU, from which their times are predicted.

Only the fused kernels, which train all weights, are counted. The speed of other passes is calibrated as a whole.
"""

from __future__ import annotations

from dataclasses import replace

from shoal.cluster import Cluster
from shoal.core.loading import LoadedJob
from shoal.core.plan import Plan, Route, Segment, Traffic
from shoal.core.streaming import has_lean_state, offloads_weights, streams_weights
from shoal.job import Job
from shoal.planners._problem import profiled
from shoal.planners.memory.lean_state import lean_sizes
from shoal.planners.memory.overhead import is_miniature

COMPILED_SHARE = 0.5
"""What is left of the activations' traffic when the blocks are compiled."""
ROUND_BUS_BYTES = 19.0
"""Per parameter. A round reads the agreed weights and the velocity twice, writes them once, and logs a byte."""
OFFLOADED_ROUND_BUS_BYTES = 16.0
"""More with offloaded weights: they are read for the delta, the shift and the working copy, and written once."""


def with_traffic(job: Job, cluster: Cluster, loaded: LoadedJob, plan: Plan) -> Plan:
    """The data-parallel `plan` with `Segment.traffic` for its GPUs."""
    if job.model.kernels != "fused" or job.plan.profile is not None or is_miniature(loaded.model):
        return plan

    def counted(route: Route) -> Route:
        (segment,) = route.segments
        if cluster.device(segment.device).kind == "cpu":
            return route
        return replace(route, segments=(replace(segment, traffic=_traffic(job, cluster, loaded, segment)),))

    return replace(plan, routes=tuple(map(counted, plan.routes)))


def _traffic(job: Job, cluster: Cluster, loaded: LoadedJob, segment: Segment) -> Traffic:
    is_lean = has_lean_state(segment)
    seen = profiled(job, cluster, loaded, recompute=segment.recompute, lean=is_lean)
    is_compiled = job.plan.compile != "never" and not streams_weights(segment)
    passes = Traffic(pass_bytes=seen.weight_traffic, sample_bytes=seen.sample_traffic)
    if is_compiled and cluster.device(segment.device).kind == "cuda":
        passes = replace(passes, sample_bytes=COMPILED_SHARE * passes.sample_bytes)
    if not is_lean:
        return passes
    trained = [p for p in loaded.model.parameters() if p.requires_grad]
    elements = sum(p.numel() for p in trained)
    if not offloads_weights(segment):
        return replace(passes, round_bus_bytes=ROUND_BUS_BYTES * elements)
    bus_bytes = sum(p.nbytes for p in trained) + lean_sizes(job, loaded.model).optimizer_bytes
    return replace(
        passes, bus_bytes=bus_bytes, round_bus_bytes=(ROUND_BUS_BYTES + OFFLOADED_ROUND_BUS_BYTES) * elements
    )
