"""Plans a pool for given members: the job's planner, with the micro-batches, schedule and checkpointing that keep the
stages busy within their memory."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial

from shoal.cluster import Cluster
from shoal.core.pass_times import micro_batch_seconds, micro_batch_sizes
from shoal.core.plan import Plan, Route, Segment
from shoal.core.world import Members, Peer
from shoal.data.packing import DYNAMIC
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.planners._problem import has_flag
from shoal.planners.memory.stage_memory import DEEP, EAGER, KEPT_SHARE
from shoal.runtime.loop.replanning import remaining
from shoal.runtime.step.batch_shares import by_speed

MICROS_PER_STAGE = 4
"""Micro-batches per stage that a pipeline aims for; its devices then idle for less than a fifth of a step."""
CPU_TOKENS = 256
GPU_TOKENS = 1024
"""About the smallest micro-batch that is chosen for speed. Below it, fixed costs take much of a pass."""
SLOW_LINK_SHARE = 0.2
"""A pipeline waits for its links if a member sends for this share of the time for which the busiest computes."""
LEAST_FREE_SHARE = 0.4
"""The least share of a link that counts as free, so that checkpoints are copied even over one that is always busy."""
UPCAST_SHARE = 0.5
"""The largest share of a device's unused memory that holds float32 copies of frozen weights."""


def planned(job: Job, cluster: Cluster) -> Plan:
    """The plan of the job's planner. ``batch.micro`` is an upper limit, and activations are recomputed if need be.

    Raises:
        UserError: there is none.
    """
    plan = _fitted(job, cluster, job.batch.micro)
    if (overlapping := _overlapping(job, plan, cluster)) is not None:
        plan = min(overlapping, plan, key=partial(step_s, cluster=cluster))
    plan = _with_unused_memory(job, plan, cluster)
    speeds = {peer: cluster.device(peer).flops for peer in plan.peers}
    if job.plan.name != "data-parallel" or len({*speeds.values()}) == 1 or not all(r.share for r in plan.routes):
        return plan
    rebalance = partial(by_speed, speeds=speeds)  # the planner itself gives equal shares
    return remaining(plan, Members(0, plan.peers), rebalance)


def recut(job: Job, plan: Plan, cluster: Cluster) -> Plan | None:
    """`plan` with its cuts moved for the speeds in `cluster`; None unless it consists of plain chains that still fit.

    Members keep their places. A stage's timing includes what the cost model has wrong about its layers, so it says
    little about that member's speed in another place.
    """
    segments = [segment for route in plan.routes for segment in route.segments]
    plain = all(segment.span is not None and segment.memory == "resident" for segment in segments)
    if not plain or plan.pooled or len(segments) != len(plan.peers) or not has_flag(job, "free_cuts"):
        return None
    settings = {"batch.micro": plan.micro, "plan.schedule": plan.schedule, "plan.recompute": segments[0].recompute}
    with suppress(UserError):
        moved = planning.recut(job.with_values(settings), cluster, plan, selective=not job.plan.recompute)
        return _with_unused_memory(job, moved, cluster)
    return None


def waits_for_links(job: Job, plan: Plan) -> bool:
    """Whether transfers, even in few bits, add more to a large micro-batch than further passes would cost."""
    if not job.compress.is_compact or plan.prediction is None or plan.flows or not plan.codecs:
        return False
    loads = plan.prediction.loads.values()
    return max(load.send_s for load in loads) >= SLOW_LINK_SHARE * max(load.compute_s for load in loads)


def free_link_share(plan: Plan, peer: Peer) -> float:
    """The predicted share of a step in which `peer` sends nothing, but at least `LEAST_FREE_SHARE`."""
    if plan.prediction is None or peer not in plan.prediction.loads or not plan.prediction.step_s:
        return 1.0
    return max(LEAST_FREE_SHARE, 1.0 - plan.prediction.loads[peer].send_s / plan.prediction.step_s)


def step_s(plan: Plan, cluster: Cluster) -> float:
    """The predicted time of a step; for whole models without a prediction, the slowest member's computing."""
    if plan.prediction is not None:
        return plan.prediction.step_s
    times: list[float] = []
    for route in plan.routes:
        segment = route.segments[0]
        micro = plan.micro or max(1, route.share)
        sizes = micro_batch_sizes(route.share, micro)
        times.append(sum(micro_batch_seconds(cluster.device(segment.device), plan, segment, sizes, micro)))
    return max(times)


def _fitted(job: Job, cluster: Cluster, largest_micro: int) -> Plan:
    batch = job.batch.model_copy(update={"micro": largest_micro})
    table = job.plan.model_copy()
    batch.model_fields_set.discard("micro")
    if not table.recompute:
        table.model_fields_set.discard("recompute")
    open_job = job.model_copy(update={"batch": batch, "plan": table})
    fitted = planning.fit(open_job, cluster, selective=not table.recompute)
    return replace(fitted.plan, micro=fitted.plan.micro or fitted.job.batch.micro)


def _overlapping(job: Job, plan: Plan, cluster: Cluster) -> Plan | None:
    """A plan whose stages mostly compute at the same time, if `plan` may not be one.

    With a single micro-batch a further stage gains nothing, so members that `plan` leaves out count as stages.
    """
    route = max(plan.routes, key=lambda route: route.share)
    stages = len({segment.device for segment in route.segments if segment.team is None})
    stages += (len(cluster.peers) - len(plan.peers)) // len(plan.routes)
    if stages < 2 or plan.flows or not plan.pipelined:
        return None
    tokens = CPU_TOKENS if all(cluster.device(peer).kind == "cpu" for peer in plan.peers) else GPU_TOKENS
    has_slow_links = waits_for_links(job, plan)
    least = 1 if has_slow_links else round(tokens / plan.tokens_per_sample)
    micro = min(plan.micro, max(1, route.share // (MICROS_PER_STAGE * stages), least))
    runs_ahead = job.plan.schedule == "1f1b" and (has_slow_links or job.data.pack == DYNAMIC)
    if not runs_ahead:
        return _scheduled(job, cluster, micro, job.plan.schedule) if micro < plan.micro else None
    deep = _scheduled(job, cluster, micro, DEEP) if has_slow_links else None
    if deep is not None and not deep.saves_memory:
        return deep
    candidates = filter(None, (_scheduled(job, cluster, micro, EAGER), deep))
    return min(candidates, key=partial(step_s, cluster=cluster), default=None)


def _scheduled(job: Job, cluster: Cluster, micro: int, schedule: str) -> Plan | None:
    """A plan with this schedule and micro-batches of at most `micro`, if one fits."""
    if schedule != job.plan.schedule:
        job = job.model_copy(update={"plan": job.plan.model_copy(update={"schedule": schedule})})
    with suppress(UserError):
        return _fitted(job, cluster, micro)
    return None


def _with_unused_memory(job: Job, plan: Plan, cluster: Cluster) -> Plan:
    """`plan` with memory that is left over given to `Segment.kept_bytes`, or else to `Segment.upcast_bytes`. A job that
    asks for checkpointing is left at its least memory."""
    prediction = plan.prediction
    if prediction is None or plan.pooled or job.plan.recompute:
        return plan
    loads = dict(prediction.loads)
    may_upcast = job.model.adapt.name != "none" and job.model.adapt.frozen in ("published", "bfloat16")

    def using(segment: Segment, route: Route) -> Segment:
        if segment.span is None or segment.work is None or segment.memory != "resident":
            return segment
        device = cluster.device(segment.device)
        load = loads[device.name]
        unused_bytes = max(0.0, device.memory_bytes - load.memory_bytes)
        kept_bytes = upcast_bytes = 0.0
        if segment.recompute and segment.span.by_block:
            kept_bytes = min(KEPT_SHARE * unused_bytes, route.share * segment.work.saved_bytes)
        elif may_upcast and not segment.recompute and device.kind == "cpu" and len(route.segments) > 1:
            upcast_bytes = min(UPCAST_SHARE * unused_bytes, 2 * segment.work.state_bytes)
        loads[device.name] = replace(load, memory_bytes=load.memory_bytes + kept_bytes + upcast_bytes)
        return replace(segment, kept_bytes=kept_bytes, upcast_bytes=upcast_bytes)

    routes = [replace(route, segments=tuple(using(each, route) for each in route.segments)) for route in plan.routes]
    return replace(plan, routes=tuple(routes), prediction=replace(prediction, loads=loads))
