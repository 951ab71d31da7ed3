"""Lets the stages of a plan run the model's own modules, where all of its cuts fall between them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from shoal.core.graph import OpGraph
from shoal.core.graph.spans import Cuts, Span
from shoal.core.plan import Route, Segment
from shoal.errors import UserError
from shoal.planners._protocol import Draft


def with_spans(graph: OpGraph, draft: Draft, routes: tuple[Route, ...]) -> tuple[Route, ...]:
    """`routes` with a `Span` in every segment; as they are if one of them needs the operator graph.

    Raises:
        UserError: the graph has only modules and a replica is not a chain of consecutive layers; or a micro-batch would
            have a single sample, which the model rejects.
    """
    if graph.cuts is None:
        return routes
    _check_micro_batches(graph.cuts, draft)
    spans = None if draft.splits or draft.factors else [_spans(graph, graph.cuts, route) for route in routes]
    if spans is not None and all(spans):
        return tuple(
            replace(route, segments=tuple(replace(s, span=span) for s, span in zip(route.segments, found, strict=True)))
            for route, found in zip(routes, spans, strict=True)
        )
    if graph.of_modules:
        problem = "this model can only be cut into stages of consecutive layers"
        raise UserError(problem, key="plan.name", hint='write "auto" or "op-fence"')
    return routes


def _check_micro_batches(cuts: Cuts, draft: Draft) -> None:
    for share, _ in draft.routes if cuts.single_sample_error else ():
        if share and 1 in (draft.micro, share % draft.micro):
            problem = (
                f"{share} samples in micro-batches of {draft.micro} leave a single sample: {cuts.single_sample_error}"
            )
            raise UserError(problem, key="batch.micro", hint="change batch.size or batch.micro")


def _spans(graph: OpGraph, cuts: Cuts, route: Route) -> list[Span]:
    """The span of each segment; empty if a cut does not fall between modules."""
    layers = [sorted({graph.layer_of[op] for op in segment.ops}) for segment in route.segments]
    if [k for each in layers for k in each] != list(range(len(graph.layers))):
        return []
    starts = [0]
    for place, each in enumerate(layers[1:], 1):
        start = cuts.place(graph.layers[each[0]].name)
        entering = [e for e in route.edges if not e.per_step and e.source < place <= max(e.targets)]
        if (
            start is None
            or start <= starts[-1]
            or any((e.source, e.targets) != (place - 1, (place,)) for e in entering)
        ):
            return []
        if not graph.of_modules and (len(entering), len(cuts.intervals[start].inputs)) != (1, 1):
            return []  # operator outputs cannot be matched to module arguments
        starts.append(start)
    spans = []
    for place, (start, stop) in enumerate(pairwise([*starts, len(cuts.intervals)])):
        held = _held(graph, route.segments[place])
        borrowed = [edge.value for edge in route.edges if edge.per_step and place in edge.targets]
        if not {name for each in cuts.intervals[start:stop] for name in each.parameters} <= {*held, *borrowed}:
            return []
        spans.append(cuts.span(start, stop, parameters=held, borrowed=borrowed, by_block=graph.of_modules))
    return spans


def _held(graph: OpGraph, segment: Segment) -> Sequence[str]:
    own = [name for op in segment.ops for name in graph.by_name[op].parameters]
    return [*own, *graph.frozen_inputs(segment.ops)]
