"""Group a plan's parameters into buckets for synchronisation and into pages for offloading."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace

from torch import nn

from shoal.core.graph.opgraph import LinearMap, OpGraph
from shoal.core.plan import BlockSpec, Experts, ParamSlice, Route, Segment
from shoal.core.state.layout import block_bytes, plan_blocks
from shoal.core.state.matrices import divide
from shoal.job import Job
from shoal.planners import sync
from shoal.planners._protocol import Problem
from shoal.planners.costs.factors import by_input
from shoal.planners.memory.pages import pages_of
from shoal.utils import registry


def in_blocks(
    job: Job,
    routes: tuple[Route, ...],
    graph: OpGraph,
    model: nn.Module,
    experts: Experts | None,
    factors: Sequence[LinearMap],
) -> tuple[tuple[Route, ...], tuple[BlockSpec, ...]]:
    """Bucket parameters that share their segments and synchronisation algorithm.

    Each expert, and each set of weights that sends `factors`, has its own buckets. Unused parameters go to the first
    stage.
    """
    homes: dict[str, tuple[tuple[int, int], ...]] = {}
    order: list[str] = []
    places = {route.name: ((n, 0),) for n, route in enumerate(routes)}
    trained = [name for name, p in model.named_parameters() if p.requires_grad]
    apart = {} if experts is None else {name: e for name in trained if (e := experts.find(name))}
    for op in reversed(graph.ops):
        for name in op.parameters:
            homes[name] = places[experts.home(apart[name])] if experts and name in apart else _home(routes, op.name)
            order.append(name)
    first = tuple((n, 0) for n in range(len(routes)))
    mixing = sync.groups_of(job, [name for name in trained if name not in apart])
    reads = {one.weight: one.input for one in factors}
    specs = blocks_of(
        job,
        model,
        [name for name in order if name in mixing or name in apart],
        lambda name: (mixing.get(name), homes.get(name, first), apart.get(name), reads.get(name)),
    )
    held: dict[tuple[int, int], list[str]] = {}
    blocks = []
    for spec in by_input(specs, factors, routes):
        home = homes.get(spec.slices[0].name, first)
        owners = sorted({routes[n].segments[k].device for n, k in home})
        blocks.append(replace(spec, owners=tuple(owners) or None))
        for place in home:
            held.setdefault(place, []).append(spec.name)
    if (finer := _with_smaller_buckets(job, blocks, mixing)) is not None:
        return in_blocks(finer, routes, graph, model, experts, factors)
    return tuple(_holding(route, n, held) for n, route in enumerate(routes)), tuple(blocks)


def blocks_of(
    job: Job, model: nn.Module, order: Sequence[str], group_of: Callable[[str], Hashable]
) -> tuple[BlockSpec, ...]:
    specs = plan_blocks(model, order, bucket_bytes=job.mixing.bucket_bytes, decay_of=sync.has_decay, group_of=group_of)
    matrix_flops = getattr(registry.load("optim", job.optimizer.name), "matrix_flops", None)
    if matrix_flops is None:
        return specs
    hidden = divide(model).hidden

    def counted(piece: ParamSlice) -> ParamSlice:
        if piece.name not in hidden or not piece.numel:
            return piece
        return replace(piece, update_flops=matrix_flops(piece.shape[0], piece.numel // piece.shape[0]))

    return tuple(replace(spec, slices=tuple(map(counted, spec.slices))) for spec in specs)


def with_pages(problem: Problem, route: Route, blocks: Sequence[BlockSpec], model: nn.Module) -> Route:
    """`route` with pages for every segment that offloads."""

    def paged(segment: Segment) -> Segment:
        if segment.memory == "resident":
            return segment
        if not segment.ops:
            return replace(segment, pages=problem.pages)
        wanted = {name for op in segment.ops for name in problem.graph.by_name[op].parameters}
        saved = 0.0 if segment.work is None else segment.work.saved_bytes
        own = [block for block in blocks if block.name in segment.blocks]
        return replace(segment, pages=pages_of(model, own, saved_bytes=saved, wanted=wanted))

    return replace(route, segments=tuple(map(paged, route.segments)))


def _home(routes: Sequence[Route], op: str) -> tuple[tuple[int, int], ...]:
    return tuple(
        (n, k) for n, route in enumerate(routes) for k, segment in enumerate(route.segments) if op in segment.ops
    )


def _holding(route: Route, n: int, held: Mapping[tuple[int, int], Sequence[str]]) -> Route:
    segments = tuple(replace(segment, blocks=tuple(held.get((n, k), ()))) for k, segment in enumerate(route.segments))
    return replace(route, segments=segments)


def _with_smaller_buckets(job: Job, blocks: Sequence[BlockSpec], mixing: Mapping[str, int]) -> Job | None:
    """`job` with a smaller bucket size; None if there are enough `blocks`, or none can be divided further.

    Streaming algorithms synchronise a model in fragments, so each worker needs at least one bucket per fragment. Small
    models and LoRA adapters fill fewer buckets than that.

    Args:
        mixing: parameter → the index of its synchronisation algorithm in `Job.by_mixing`.
    """
    held = defaultdict[tuple[int, str], list[BlockSpec]](list)
    for block in blocks:
        if block.slices[0].name in mixing:
            for owner in block.owners or ("everyone",):
                held[mixing[block.slices[0].name], owner].append(block)
    sizes = []
    for (index, _), own in held.items():
        wanted = _fragments(job.by_mixing[index])
        divisible = [block for block in own if len(block.slices) > 1]
        if len(own) < wanted and divisible:
            sizes.append(min(sum(map(block_bytes, own)) // wanted, max(map(block_bytes, divisible)) // 2))
    if not sizes or job.mixing.bucket == 1:
        return None
    return job.with_values({"mixing.bucket": max(1, min(sizes))})


def _fragments(job: Job) -> int:
    """The number of fragments that the job's algorithm uses, itself or between islands."""
    between = job.mixing.extra.get("between")
    count = (between if isinstance(between, dict) else job.mixing.extra).get("fragments")
    return count if isinstance(count, int) else 1
