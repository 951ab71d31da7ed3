"""Turn a candidate into a complete `Plan`, with its buckets, synchronisation, codecs and predicted costs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from torch import nn

from shoal.core import link_codecs, loading
from shoal.core.fusion import fused_patterns, regions_of
from shoal.core.graph import OpGraph
from shoal.core.graph.operators.slicing import sliced
from shoal.core.graph.spans import Cuts, Span
from shoal.core.plan import Costs, Load, Plan, Prediction, Route, Segment
from shoal.data import Corpus
from shoal.data.packing import fill_of
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import sync
from shoal.planners._assemble import routes_of
from shoal.planners._blocks import in_blocks, with_pages
from shoal.planners._check import check, check_memory
from shoal.planners._expert_placement import spread, with_experts
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.costs import late
from shoal.planners.costs.fusion import fused
from shoal.planners.costs.split import over
from shoal.planners.memory.memory_limits import Memory


def write_out(
    job: Job, problem: Problem, draft: Draft, score: Score, *, model: nn.Module, digest: str | None = None
) -> Plan:
    """The plan for `draft`, whose tensor-parallel groups must be expanded (`as_run`).

    Args:
        digest: that of `model`, if the caller has it already.

    Raises:
        UserError: it cannot be run; says what to change.
    """
    problem = over(problem, draft.splits, draft.schedule)
    graph = problem.graph
    cluster = problem.cluster
    digest = digest or loading.model_digest(model)
    if graph.splits:
        model = sliced(model, [name for op in graph.ops for name in op.parameters])
    check(graph, cluster, draft, batch=problem.batch, memory={})
    experts = None if draft.experts is None else spread(draft.experts, model, cluster)
    memory = score.memory if experts is None else with_experts(problem, draft, experts, score.memory)
    check_memory(Memory(cluster, problem.overhead), memory, score.stays)
    most = max(memory.values()) if graph.whole else 0.0
    factors = problem.linear if graph.whole else draft.factors
    routes, blocks = in_blocks(job, routes_of(problem, draft, score.stays), graph, model, experts, factors)
    routes = _with_spans(graph, draft, routes)
    if score.stays:
        routes = tuple(with_pages(problem, route, blocks, model) for route in routes)
    check_job(job, graph, draft)
    sync.check_batch(job, routes)
    plan = Plan(
        routes=routes,
        blocks=blocks,
        sync=sync.syncs(job, cluster, [b for b in blocks if experts is None or b.owners is None]),
        island={peer: cluster.island_of(peer) for peer in sorted({d for route in routes for d in route.devices})},
        costs=Costs(
            forward_flops=sum(layer.forward_flops for layer in graph.layers),
            backward_flops=sum(layer.backward_flops for layer in graph.layers),
            memory_bytes=most,
            smaller={device: nbytes for device, nbytes in sorted(memory.items()) if nbytes < most},
            nf4_weights=problem.nf4_weights,
        ),
        model_digest=digest,
        experts=experts,
        splits=graph.splits,
    )
    if patterns := fused_patterns(job, plan):
        plan = fused(plan, graph.ops[0].parameters, regions_of(model, patterns), job.plan.fuse_gain)
    plan = late.settled(job, cluster, plan)
    if graph.whole:
        return plan
    return replace(
        plan,
        schedule=problem.schedule,
        micro=draft.micro,
        codecs=link_codecs.codecs(job, cluster, routes, draft.micro, graph),
        flows=draft.flows,
        graph_digest=graph.digest(),
        prediction=prediction(score, "estimate"),
    )


def for_mean_sample(plan: Plan, corpus: Corpus) -> Plan:
    """`plan`, which was made for samples of full length, with the times of an average sample of `corpus`. Memory and
    the sizes of edges remain upper bounds."""
    fill = fill_of(corpus)
    if fill == 1.0 or any(segment.ops and segment.span is None for route in plan.routes for segment in route.segments):
        return replace(plan, tokens_per_sample=corpus.tokens_per_sample)

    def shortened(segment: Segment) -> Segment:
        return segment if segment.work is None else replace(segment, work=segment.work.scaled(fill))

    routes = tuple(replace(route, segments=tuple(map(shortened, route.segments))) for route in plan.routes)
    costs = plan.costs
    costs = replace(costs, forward_flops=fill * costs.forward_flops, backward_flops=fill * costs.backward_flops)
    return replace(
        plan,
        routes=routes,
        costs=costs,
        tokens_per_sample=round(fill * corpus.tokens_per_sample),
        prediction=plan.prediction and _scaled(plan.prediction, fill),
    )


def _scaled(predicted: Prediction, factor: float) -> Prediction:
    loads = {
        device: replace(
            load, compute_s=factor * load.compute_s, send_s=factor * load.send_s, sent_bytes=factor * load.sent_bytes
        )
        for device, load in predicted.loads.items()
    }
    return Prediction(step_s=factor * predicted.step_s, source=predicted.source, loads=loads)


def check_job(job: Job, graph: OpGraph, draft: Draft) -> None:
    pooled = draft.flows or draft.shared
    experts = draft.experts is not None
    sync.check(job, whole=graph.whole, flows=pooled, experts=experts, split=bool(draft.splits))
    if job.run.precision == "float16" and (draft.flows or experts):
        work = "experts add up gradients from several workers" if experts else "micro-batches outlive a failed step"
        problem = f"in this plan {work}, so one loss scale cannot be guaranteed"
        raise job.error("run.precision", problem, hint='write "bfloat16" or "float32", or choose another plan.name')


def prediction(score: Score, source: str) -> Prediction:
    """A score in the form that a plan stores."""
    loads = {
        device: Load(
            compute_s=score.compute_s[device],
            send_s=score.send_s.get(device, 0.0),
            sent_bytes=score.sent_bytes.get(device, 0.0),
            memory_bytes=score.memory.get(device, 0.0),
        )
        for device in sorted(score.compute_s)
    }
    return Prediction(step_s=score.step_s, source=source, loads=loads)


def _with_spans(graph: OpGraph, draft: Draft, routes: tuple[Route, ...]) -> tuple[Route, ...]:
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
            replace(
                route,
                segments=tuple(replace(s, span=span) for s, span in zip(route.segments, route_spans, strict=True)),
            )
            for route, route_spans in zip(routes, spans, strict=True)
        )
    if graph.of_modules:
        problem = "this model can only be cut into stages of consecutive layers"
        raise UserError(problem, key="plan.name", hint='write "auto" or "op-fence"')
    return routes


def _check_micro_batches(cuts: Cuts, draft: Draft) -> None:
    if not cuts.single_sample_error:
        return
    for share, _ in draft.routes:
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
