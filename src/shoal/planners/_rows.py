"""Gives the memory that a GPU has to spare to longer rows of packed records, so that a step takes fewer passes.

This is for whole models that stay on the device. Offloading has its own use for spare memory, and the stages of a
pipeline need many short rows to overlap. The length of a row affects neither a worker's samples nor its gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache

from shoal.cluster import Cluster
from shoal.core import rows
from shoal.core.loading import LoadedJob
from shoal.core.plan import Plan, Route
from shoal.data.packing import dynamically_packed, fill_of
from shoal.devices.kernels import SHAPE_STEP
from shoal.job import Job
from shoal.planners._problem import micro_size, row_profile
from shoal.planners._protocol import Problem

ROW_STEP = 16
"""A row that memory limits is a multiple of this."""
MOST_TRIALS = 4
"""Trial passes per device. Memory is nearly linear in the tokens, so the second usually settles it."""


def with_long_rows(job: Job, problem: Problem, loaded: LoadedJob, plan: Plan, *, micro: int, limit: int) -> Plan:
    """The data-parallel `plan` of `problem` with `Segment.row_tokens` for its GPUs, and the memory that those take.

    Args:
        job: has the micro-batch size and checkpointing of `plan`.
        micro, limit: a row may have the positions of `micro` samples, or `limit` if that is more.
    """
    if not _fills_rows(job, loaded) or plan.experts is not None:
        return plan
    cluster = problem.cluster
    sequence = loaded.corpus.tokens_per_sample
    longest = rows.longest_row(loaded.model, sequence)
    all_fused = all(rows.has_fused_attention(device.kind) for device in cluster.devices if device.kind != "cpu")
    # Without a fused kernel each record is attended on its own, padded to a round length.
    padding = 0.0 if all_fused else SHAPE_STEP / 2 / (fill_of(loaded.corpus) * sequence)
    (layer,) = problem.graph.layers
    planned_bytes = layer.saved_fixed_bytes - problem.forgotten_bytes
    memory = {peer: plan.costs.memory_of(peer) for peer in plan.peers}

    @cache
    def added_bytes(tokens: int) -> float:
        seen = row_profile(job, cluster, loaded, min(longest, round(tokens * (1.0 + padding))))
        activations = (1.0 + problem.overhead.slack) * max(0.0, seen.pass_bytes - planned_bytes)
        return activations + max(0.0, seen.large_bytes - problem.graph.ops[0].largest_bytes)

    def lengthened(route: Route) -> Route:
        (segment,) = route.segments
        device = cluster.device(segment.device)
        if device.kind == "cpu" or segment.memory != "resident" or not route.share:
            return route
        fused = rows.has_fused_attention(device.kind)
        least = rows.row_of_samples(micro_size(job, cluster), sequence, fused=fused)
        most = min(longest, job.batch.size * sequence, max(limit, rows.row_of_samples(micro, sequence, fused=fused)))
        if most <= least and not limit:
            return route
        tokens, nbytes = _most_within(device.memory_bytes - memory[device.name], added_bytes, min(least, most), most)
        if tokens <= least and not fused:  # such a row has memory for no more records than before
            return route
        memory[device.name] += nbytes
        return replace(route, segments=(replace(segment, row_tokens=tokens),))

    routes = tuple(map(lengthened, plan.routes))
    peak = max(memory.values())
    smaller = {peer: nbytes for peer, nbytes in memory.items() if nbytes < peak}
    return replace(plan, routes=routes, costs=replace(plan.costs, memory_bytes=peak, smaller=smaller))


def within_longest_row(jobs: Sequence[Job], cluster: Cluster, loaded: LoadedJob) -> Sequence[Job]:
    """`jobs`, which are ordered by falling micro-batches, from the last one that still fills the longest row. Larger
    ones would be planned, and offloaded, for tokens that no row has."""
    is_fused = all(rows.has_fused_attention(device.kind) for device in cluster.devices)
    if not (is_fused and _fills_rows(jobs[0], loaded)):
        return jobs
    sequence = loaded.corpus.tokens_per_sample
    longest = rows.longest_row(loaded.model, sequence)
    return jobs[max(0, sum(job.batch.micro * sequence >= longest for job in jobs) - 1) :]


def _fills_rows(job: Job, loaded: LoadedJob) -> bool:
    """DropCompute needs micro-batches to drop, and a task that generates makes its own."""
    is_packed = dynamically_packed(loaded.corpus.train) is not None
    return is_packed and job.batch.drop_after is None and not loaded.task.makes_batches


def _most_within(spare_bytes: float, added_bytes: Callable[[int], float], least: int, most: int) -> tuple[int, float]:
    """The most tokens, from `least` to `most`, that were found to fit, and their bytes. `least` add none."""
    low, low_bytes = least, 0.0
    high, high_bytes = most, 0.0
    tokens = most
    for _ in range(MOST_TRIALS):
        if tokens <= low:
            break
        nbytes = added_bytes(tokens)
        if nbytes > spare_bytes:
            high, high_bytes = tokens, nbytes
        elif tokens == most:
            return most, nbytes
        else:
            low, low_bytes = tokens, nbytes
        interpolated = low + (high - low) * (spare_bytes - low_bytes) / (high_bytes - low_bytes)
        tokens = ROW_STEP * int(interpolated / ROW_STEP)
    return low, low_bytes
