"""Resolve ``late = "auto"``: the fraction of gradients whose all-reduce cannot finish within its own step."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from shoal.cluster import Cluster
from shoal.compress import parse
from shoal.core.pass_times import computation_s, micro_batch_sizes, work_of
from shoal.core.plan import BlockSpec, Plan, Sync
from shoal.job import Job
from shoal.planners.costs.replica_links import network_of
from shoal.utils import registry

WAIT = 0.06
"""A step may wait this fraction of its compute time before more gradients are delayed: staleness harms the loss more
than slightly fewer steps do."""


def settled(job: Job, cluster: Cluster, plan: Plan) -> Plan:
    """Replace ``late = "auto"`` in `plan` by a fraction. `shoal.planners.sync.check` rejects "auto" for a cut model."""
    return replace(plan, sync=tuple(_settled(job, cluster, plan, sync) for sync in plan.sync))


def _settled(job: Job, cluster: Cluster, plan: Plan, sync: Sync) -> Sync:
    options = registry.options("mixing", sync.mixing)
    if getattr(options, "late", None) != "auto":
        return sync
    name, given = registry.split(sync.mixing)
    blocks = [block for block in plan.blocks if block.name in sync.blocks]
    codec = parse(getattr(options, "codec", "none"))
    nbytes = [codec.nbytes(_numel(block), 4) for block in blocks]
    return replace(sync, mixing={"name": name, **given, "late": _share(job, cluster, plan, blocks, nbytes)})


def _share(job: Job, cluster: Cluster, plan: Plan, blocks: Sequence[BlockSpec], nbytes: Sequence[int]) -> float:
    """The fraction of the elements of `blocks`, which are in gradient-ready order, to apply one step late.

    Buckets are reduced one after another by a direct all-reduce. If that takes longer than a step, all are late.
    """
    if len(plan.peers) == 1:
        return 0.0
    whole, last = _slowest(job, cluster, plan)
    hop = network_of(cluster, plan.peers).workers
    if 2 * hop.latency_s + hop.all_reduce_s(sum(nbytes)) > whole:
        return 1.0
    free, before, total = 0.0, 0, sum(map(_numel, blocks))
    for block, size in zip(blocks, nbytes, strict=True):
        free = max(free, whole - (1.0 - block.ready) * last) + hop.all_reduce_s(size)
        if free + 2 * hop.latency_s > (1.0 + WAIT) * whole:
            return round(1.0 - (before + _numel(block) / 2) / total, 4) if before else 1.0
        before += _numel(block)
    return 0.0


def _slowest(job: Job, cluster: Cluster, plan: Plan) -> tuple[float, float]:
    """The slowest worker's compute time for a step and for its last micro-batch."""
    found = []
    for route in plan.routes:
        (segment,) = route.segments
        device = cluster.device(segment.device)
        plain = replace(segment, recompute=False)
        sizes = micro_batch_sizes(route.share, job.batch.micro)
        if times := [computation_s(device, work_of(plan, plain, "FB", size)) for size in sizes]:
            found.append((sum(times), times[-1]))
    return max(found)


def _numel(block: BlockSpec) -> int:
    return sum(piece.numel for piece in block.slices)
