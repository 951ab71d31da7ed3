"""Convert a candidate to a plan's routes: the operators and work of each segment, and the edges between segments."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace

from shoal.core.graph import Layer, OpGraph
from shoal.core.plan import Edge, Route, Segment
from shoal.planners._protocol import Draft, Problem, Stage
from shoal.planners.costs.estimate import Estimator
from shoal.planners.memory.offloading import OffloadChoice


def routes_of(problem: Problem, draft: Draft, stays: Mapping[str, OffloadChoice] | None = None) -> tuple[Route, ...]:
    """The routes of `draft`, named ``route-0`` …, with segments ``stage-0`` … in topological order.

    `draft` must pass `check`. A route that holds the uncut model is named after its device.

    Args:
        stays: see `Score.stays`.
    """
    stays, estimator = stays or {}, Estimator(problem)
    if problem.graph.whole:
        return tuple(
            Route(name=stage.device, segments=(_kept(_whole(problem, estimator, stage), stays),), share=share)
            for share, (stage,) in draft.routes
        )
    width = len(str(len(draft.routes) - 1))
    return tuple(
        Route(
            name=f"route-{n:0{width}d}",
            segments=tuple(
                _kept(_segment(problem, estimator, stage, at, len(stages)), stays) for at, stage in enumerate(stages)
            ),
            share=share,
            edges=edges_of(problem.graph, stages),
        )
        for n, (share, stages) in enumerate(draft.routes)
    )


def edges_of(graph: OpGraph, stages: Sequence[Stage]) -> tuple[Edge, ...]:
    """Every value that crosses between two stages, those of one device included, in the graph's order.

    Placeholders and frozen parameters are never sent: every device reads its own.
    """
    place = {layer: at for at, stage in enumerate(stages) for layer in stage.layers}
    stage_of = {op: place[layer] for op, layer in graph.layer_of.items()}
    edges, local = [], {end.value for end in graph.ends}
    for op in graph.ops:
        source = stage_of.get(op.name)
        targets = {stage_of[user] for user in graph.users[op.name]} - {source}
        if source is not None and targets and (op.value.gradient or not op.value.per_step):
            way = {"source": source, "targets": tuple(sorted(targets)), "local": op.name in local}
            edges.append(Edge(value=op.name, **way, **asdict(op.value)))
    return tuple(edges)


def _whole(problem: Problem, estimator: Estimator, stage: Stage) -> Segment:
    """A segment for the uncut model. Its work comes from the plan's costs, unless it was timed on this device."""
    timed = estimator.parts.work(stage) if problem.durations else None
    work = timed if timed is not None and timed.timed is not None else None
    return Segment(name="all", device=stage.device, work=work, recompute=problem.recompute)


def _segment(problem: Problem, estimator: Estimator, stage: Stage, at: int, depth: int) -> Segment:
    return Segment(
        name=f"stage-{at:0{len(str(depth - 1))}d}",
        device=stage.device,
        ops=problem.graph.ops_of(stage.layers),
        layers=tuple(dict.fromkeys(_told(problem.graph.layers[k], stage) for k in stage.layers)),
        work=estimator.parts.work(stage),
        recompute=problem.recompute,
        team=stage.team,
    )


def _told(layer: Layer, stage: Stage) -> str:
    """The name shown for a layer; a tensor-parallel shard has the name of the whole layer."""
    return layer.name if stage.team is None else layer.whole or layer.name


def _kept(segment: Segment, stays: Mapping[str, OffloadChoice]) -> Segment:
    """`segment` with its device's offloading and checkpointing settings."""
    stay = stays.get(segment.device)
    return segment if stay is None else replace(segment, memory=stay.memory, recompute=stay.recompute)
