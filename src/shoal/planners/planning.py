"""The plan of a job: the planner it names, asked with the model's graph, and its answer checked and written out."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from shoal.cluster import Cluster
from shoal.core import costs, link_codecs, loading
from shoal.core.graph import OpGraph, fake_tensors
from shoal.core.graph.layers import repeated
from shoal.core.graph.slicing import sliced
from shoal.core.loading import LoadedJob
from shoal.core.plan import BlockSpec, Costs, Load, Plan, Prediction, Segment
from shoal.core.streaming import refusal
from shoal.data.text import TextCorpus
from shoal.job import AUTO, Job
from shoal.planners import _fitting, _late, _profile, data_parallel, sync
from shoal.planners._alone import faster_alone
from shoal.planners._assemble import routes_of
from shoal.planners._blocks import blocks_of, in_blocks, with_pages
from shoal.planners._bytes import arriving_bytes_per_element, sharded, state_bytes_per_element
from shoal.planners._check import DoesNotFit, check, check_memory
from shoal.planners._durations import Durations, durations, of_modules, whole
from shoal.planners._estimate import Estimator
from shoal.planners._expert_placement import elsewhere, spread, with_experts
from shoal.planners._memory import Memory
from shoal.planners._overhead import is_miniature, overhead_of
from shoal.planners._pages import pages_of
from shoal.planners._protocol import Draft, Problem, Score, Took
from shoal.planners._refusal import explained
from shoal.planners._spans import with_spans
from shoal.planners._split import over
from shoal.planners._teams import as_run
from shoal.utils import registry
from shoal.utils.registry import Chosen

if TYPE_CHECKING:
    from shoal.core.graph.choice import Graph

Judge = Callable[[Job, Cluster, Plan], Plan]
"""Gives a plan a prediction."""


@dataclass(frozen=True, slots=True)
class Fitted:
    """A plan, the job that it is for, and lines for the user about what was chosen and what would be faster."""

    job: Job
    plan: Plan
    notes: tuple[str, ...] = ()


def plan(job: Job, cluster: Cluster, *, loaded: LoadedJob | None = None, judge: Judge | None = None) -> Plan:
    """The plan that the job's planner makes. Deterministic: every host that computes it gets the same one.

    Args:
        loaded: the job's ingredients, if the caller has them already.
        judge: predicts a plan by the virtual world; it decides between the last few drafts. None: the estimate does.

    Raises:
        UserError: there is none, the model cannot be captured, or ingredients cannot be used.
    """
    return _Attempts(job, cluster, loaded, judge).first_to_fit([job], [job])[1]


def fit(
    job: Job, cluster: Cluster, *, judge: Judge | None = None, progress: Callable[[str], None] = lambda doing: None
) -> Fitted:
    """As `plan`, but ``batch.micro`` and ``plan.recompute`` are chosen to fit into memory if `job` does not set them.
    Offloading is the last resort.

    Args:
        progress: called with the name of each phase.
    """
    progress("planning: measuring the model's layers")
    attempts = _Attempts(job, cluster, None, judge)
    sizes = _fitting.smaller(job, attempts.loaded.model, _micro(job, cluster) if attempts.whole else job.batch.micro)
    again = [] if attempts.spreads else [each for size in sizes for each in _fitting.checkpointed(size)]
    found, made = attempts.first_to_fit([*sizes, *again], sizes, progress)
    return Fitted(found, made, (*_fitting.chosen(job, found), *faster_alone(attempts.posed(found), made)))


class _Attempts:
    """Plans of one job with different memory settings; the model is built once."""

    def __init__(self, job: Job, cluster: Cluster, loaded: LoadedJob | None, judge: Judge | None) -> None:
        self.whole, self.spreads = _says(job, "whole"), _says(job, "spreads")
        sync.check(job, whole=self.whole)
        for kind in {device.kind for device in cluster.devices} if job.memory.name != AUTO else ():
            if (refused := refusal(job, job.memory.chosen, kind)) is not None:
                raise refused
        self._job, self._cluster, self._judge = job, cluster, None if self.whole else judge
        self._pose = _pose_whole if self.whole else _pose_cut
        pose_it = partial(self._pose, job, cluster)
        seen, problem = loading.look(job, pose_it) if loaded is None else pose_it(loaded)
        self.loaded = replace(seen, most_flops=math.inf)
        self._known = {(job.batch.micro, job.plan.recompute): problem}

    def posed(self, job: Job) -> Problem:
        key = job.batch.micro, job.plan.recompute
        if key not in self._known:
            self._known[key] = self._pose(job, self._cluster, self.loaded)[1]
        return self._known[key]

    def first_to_fit(
        self, jobs: Sequence[Job], offloading: Sequence[Job], progress: Callable[[str], None] = lambda doing: None
    ) -> tuple[Job, Plan]:
        """The first of `jobs` that has a plan; else, if memory is left to "auto", the first of `offloading`.

        Raises:
            UserError: none has; a refusal for memory is that of the most frugal one.
        """
        if self._job.memory.name != AUTO or self.spreads:
            offloading = ()
        refused = None
        for job, problem in self._worth_trying(jobs, offloading):
            how = " with offloading" if problem.memory == AUTO else " with checkpointing" * problem.recompute
            phase = f"planning micro-batches of {job.batch.micro}{how}"
            progress(phase)
            told = replace(problem, progress=lambda doing, phase=phase: progress(f"{phase}: {doing}"))
            try:
                made = _best(job, told, self.loaded.model, self._judge)
            except DoesNotFit as error:
                refused = error, job, problem
            else:
                return job, replace(made, tokens_per_sample=self.loaded.corpus.tokens_per_sample)
        assert refused is not None
        raise explained(*refused)

    def _worth_trying(self, jobs: Sequence[Job], offloading: Sequence[Job]) -> Iterator[tuple[Job, Problem]]:
        """The last one always is: if nothing fits, it tells how much is lacking."""
        possible = _fitting.state_fits(self.posed(self._job))
        screened = self.posed(self._job).graph.of_modules  # else a team may fit where no pipeline does
        for job in jobs:
            last = job is jobs[-1] and not offloading
            if last or (possible and ((job is jobs[0] and not screened) or self._may_fit(job, jobs))):
                yield job, self.posed(job)
        possible = bool(offloading) and _fitting.state_fits(replace(self.posed(self._job), memory=AUTO))
        for job in offloading if possible else offloading[-1:]:
            yield job, _with_memory(job, self._cluster, self.loaded, self.posed(job), AUTO)

    def _may_fit(self, job: Job, jobs: Sequence[Job]) -> bool:
        largest = next(each for each in jobs if each.plan.recompute == job.plan.recompute)
        samples = _micro(largest, self._cluster) if self.whole else largest.batch.micro
        return _fitting.may_fit(replace(self.posed(largest), micro=samples), min(samples, job.batch.micro))


def _says(job: Job, what: str) -> bool:
    """What the module of the job's planner binds."""
    return getattr(registry.load("planners", job.plan.name), what, False)


def _best(job: Job, problem: Problem, model: nn.Module, judge: Judge | None) -> Plan:
    scoring = _Scoring(job, problem, model, judge)
    draft = draft_of(job, problem, scoring)
    return replace(scoring.plan(draft), found_by=draft.found_by)


def under(job: Job, cluster: Cluster, plan: Plan) -> Plan:
    """`plan`, a data-parallel one of the same model and devices, with the mixing that `job` names.

    Raises:
        UserError: the mixing does not fit.
    """
    sync.check(job, whole=True)
    sync.check_optimizer(job)
    routes, servers = plan.routes, sync.servers(job, cluster.peers)
    if servers:
        shares = data_parallel.shares(job.batch.size, cluster.peers, servers)
        routes = tuple(replace(route, share=shares[route.name]) for route in routes)
    sync.check_batch(job, routes)
    return _late.settled(job, cluster, replace(plan, routes=routes, sync=sync.syncs(job, cluster, plan.blocks)))


def with_blocks(job: Job, cluster: Cluster, plan: Plan, blocks: Sequence[BlockSpec]) -> Plan:
    """`plan`, made of `job`, with the same parameters in other blocks, whose gradients travel themselves."""
    blocks = [replace(block, rows=()) for block in blocks]
    of = {piece.name: block.name for block in plan.blocks for piece in block.slices}

    def holding(segment: Segment) -> Segment:
        mine = [block.name for block in blocks if of[block.slices[0].name] in segment.blocks]
        return replace(segment, blocks=tuple(mine))

    routes = tuple(replace(route, segments=tuple(map(holding, route.segments))) for route in plan.routes)
    mixed = [block for block in blocks if plan.expert_of(block) is None]
    made = replace(plan, routes=routes, blocks=tuple(blocks), sync=sync.syncs(job, cluster, mixed))
    return _late.settled(job, cluster, made)


class _Scoring:
    """Scores drafts: memory by formula, the step's time by `judge` where there is one."""

    def __init__(self, job: Job, problem: Problem, model: nn.Module, judge: Judge | None) -> None:
        self._job, self._problem, self._model, self._judge = job, problem, model, judge
        self._as_run = cache(partial(as_run, Estimator(problem)))
        self._known: dict[Draft, tuple[Score, Plan]] = {}

    def __call__(self, draft: Draft) -> Score:
        """Raises:
        UserError: the job cannot be run so, though perhaps by another draft.
        """
        written, score = self._as_run(draft)
        _check_job(self._job, self._problem.graph, written)
        return score if score.overfull or self._judge is None else self._judged(draft)[0]

    def plan(self, draft: Draft) -> Plan:
        if self._judge is None:
            return write_out(self._job, self._problem, *self._as_run(draft), model=self._model)
        return self._judged(draft)[1]

    def _judged(self, draft: Draft) -> tuple[Score, Plan]:
        if draft not in self._known:
            assert self._judge is not None
            written, score = self._as_run(draft)
            made = write_out(self._job, self._problem, written, score, model=self._model)
            made = self._judge(self._job, self._problem.cluster, made)
            assert made.prediction is not None
            self._known[draft] = replace(score, step_s=made.prediction.step_s), made
        return self._known[draft]


def pose(job: Job, cluster: Cluster, captured: Graph, loaded: LoadedJob | None = None) -> Problem:
    """The job as a planner sees it.

    Args:
        loaded: what was captured; needed for a graph of modules.

    Raises:
        UserError: the profile that it names cannot be used.
    """
    took = _timed(job, cluster, captured, loaded)
    named = _profile.named(job)
    return _problem(
        job,
        cluster,
        captured.graph,
        schedule=job.plan.schedule,
        efficiency={} if took else _profile.efficiency(job, cluster, captured),
        durations=took,
        blocks=_blocks(captured, loaded),
        linear=captured.linear_maps() if sync.takes_factors(job) else (),
        experience=() if named is None else named[1].cases,
    )


def _timed(job: Job, cluster: Cluster, captured: Graph, loaded: LoadedJob | None) -> Durations:
    from shoal.core.graph.capture import Captured  # torch.export takes a second to import

    if isinstance(captured, Captured):
        return durations(job, cluster, captured)
    operators = partial(loading.capture_operators, job)
    return of_modules(job, cluster, captured, lambda: operators(loaded) if loaded else loading.look(job, operators))


def _blocks(captured: Graph, loaded: LoadedJob | None) -> frozenset[str] | None:
    """For `Problem.blocks`."""
    if loaded is None or not captured.graph.of_modules:
        return None
    blocks = {*repeated(loaded.model)}
    return frozenset(path for path, module in loaded.model.named_modules() if module in blocks)


def problem_of(job: Job, cluster: Cluster) -> Problem:
    """The same, of a model that is loaded and captured for this.

    Raises:
        UserError: that cannot be done.
    """
    return loading.look(job, partial(_pose_cut, job, cluster))[1]


def _pose_cut(job: Job, cluster: Cluster, loaded: LoadedJob) -> tuple[LoadedJob, Problem]:
    captured = loading.capture(job, loaded)
    costs.check_tables(captured.tables(), _largest_id(loaded))
    problem = _of_workers(job, pose(job, cluster, captured, loaded), loaded.model)
    return loaded, problem if job.memory.name in (AUTO, "resident") else replace(problem, memory=job.memory.chosen)


def _of_workers(job: Job, problem: Problem, model: nn.Module, mapped_share: float | None = None) -> Problem:
    """`problem` with what real workers of `model` need in addition, and what they share out."""
    overhead = overhead_of(job, problem.cluster, model, mapped_share)
    return replace(
        problem,
        overhead=overhead,
        sharded=sharded(job, model),
        state_bytes_per_element=problem.state_bytes_per_element + overhead.evaluation_bytes,
        arriving_bytes_per_element=max(problem.arriving_bytes_per_element, overhead.summing_bytes),
    )


def _largest_id(loaded: LoadedJob) -> int:
    """Of the data, where it is text."""
    return loaded.corpus.rows.largest if isinstance(loaded.corpus, TextCorpus) else 0


def _pose_whole(job: Job, cluster: Cluster, loaded: LoadedJob) -> tuple[LoadedJob, Problem]:
    """The same for a planner that does not cut the model. Its cost is found by one pass."""
    servers, kinds = sync.servers(job, cluster.peers), {device.kind for device in cluster.devices}
    seen, share, took = _profiled(job, cluster, loaded), 1.0, dict[tuple[str, str], Took]()
    if job.plan.profile is not None:
        captured = loading.capture(job, loaded)
        took = whole(_timed(job, cluster, captured, loaded), costs.WHOLE, _blocks(captured, loaded))
        measured = {} if took else _profile.by_kind(job, cluster, captured)
        if measured and len(kinds) == 1:  # a plan says the model's cost in one number
            share = _profile.of_whole(measured[kinds.pop()], seen.forward_flops + seen.backward_flops)
    spared = elsewhere(loaded.model, len(cluster.peers)) if _says(job, "spreads") else 0
    graph = costs.as_graph(loaded.model, seen, share=share, elsewhere=spared)
    problem = _problem(job, cluster, graph, servers=servers, durations=took)
    problem = _of_workers(job, problem, loaded.model, seen.mapped_share)
    if job.plan.recompute:
        problem = replace(problem, forgotten_bytes=_forgotten(job, cluster, loaded, seen.pass_bytes))
    if job.memory.name in (AUTO, "resident"):
        return loaded, problem
    return loaded, _with_memory(job, cluster, loaded, problem, job.memory.chosen)


def _forgotten(job: Job, cluster: Cluster, loaded: LoadedJob, kept: float) -> float:
    """Of the bytes that a pass keeps, those that it need not if repeated parts are computed a second time."""
    return max(0.0, kept - _profiled(job, cluster, loaded, recompute=True).pass_bytes)


def _profiled(job: Job, cluster: Cluster, loaded: LoadedJob, **how: bool) -> costs.Profile:
    dtype, corpus = loading.DTYPES[job.run.precision], loaded.corpus.train
    free = fake_tensors.is_weightless(loaded.model)  # then a whole micro-batch: not all memory grows with its samples
    samples = [k % len(corpus) for k in range(_micro(job, cluster) if free else 2)]
    return costs.profile(
        loaded.model,
        loaded.loss,
        tuple(t.to(dtype) if t.is_floating_point() else t for t in corpus.batch(samples)),
        micro=_micro(job, cluster),
        precision=torch.autocast("cpu", torch.bfloat16, enabled=job.run.precision == "bfloat16"),
        most_flops=loaded.most_flops,
        largest=_largest_id(loaded),
        large_apart=not is_miniature(loaded.model),
        shorten=job.model.pretrained is not None,
        **how,
    )


def _micro(job: Job, cluster: Cluster) -> int:
    """Samples of a micro-batch, if all workers get equal parts of a step."""
    workers = len(cluster.peers) - sync.servers(job, cluster.peers)
    return min(job.batch.micro, -(-job.batch.size // workers))


def _with_memory(job: Job, cluster: Cluster, loaded: LoadedJob, problem: Problem, chosen: Chosen) -> Problem:
    """`problem` for devices below which something may be. Of a whole model that takes one more pass, which says what is
    there at a time if nothing that autograd saves is."""
    if not problem.graph.whole:
        return replace(problem, memory=chosen)
    (layer,), forgotten = problem.graph.layers, problem.forgotten_bytes
    if chosen == AUTO and not problem.recompute:
        forgotten = _forgotten(job, cluster, loaded, layer.saved_fixed_bytes)
    passing = min(_profiled(job, cluster, loaded, saved_below=True).pass_bytes, layer.saved_fixed_bytes)
    order = [name for op in problem.graph.ops for name in op.parameters]
    groups = sync.groups_of(job, order)
    specs = blocks_of(job, loaded.model, order, groups.get)
    pages = pages_of(loaded.model, specs, saved_bytes=(layer.saved_fixed_bytes - passing) / _micro(job, cluster))
    return replace(problem, memory=chosen, pages=pages, forgotten_bytes=forgotten)


def _problem(job: Job, cluster: Cluster, graph: OpGraph, **more: Any) -> Problem:
    return Problem(
        graph=graph,
        cluster=cluster,
        batch=job.batch.size,
        micro=job.batch.micro,
        state_bytes_per_element=max(map(state_bytes_per_element, job.by_mixing)),
        arriving_bytes_per_element=max(map(arriving_bytes_per_element, job.by_mixing)),
        codecs=link_codecs.coded_bytes(job, cluster, graph),
        anonymous_codecs=job.compress.name == AUTO,
        recompute=job.plan.recompute,
        queue=job.plan.queue,
        refuses=lambda chosen, kind: refusal(job, chosen, kind) is not None,
        **more,
    )


def draft_of(job: Job, problem: Problem, score: Callable[[Draft], Score]) -> Draft:
    """What the job's planner says."""
    options = job.options.get("planners") or registry.NoOptions()
    return registry.strategy("planners", job.plan.name)(problem, options, score)


def write_out(job: Job, problem: Problem, draft: Draft, score: Score, *, model: nn.Module) -> Plan:
    """The plan that `draft` means, which is one without teams (`as_run`).

    Raises:
        UserError: it cannot be run; says what to change.
    """
    problem = over(problem, draft.splits, draft.schedule)
    graph, cluster, digest = problem.graph, problem.cluster, loading.model_digest(model)
    if graph.splits:
        model = sliced(model, [name for op in graph.ops for name in op.parameters])
    check(graph, cluster, draft, batch=problem.batch, memory={})
    experts = None if draft.experts is None else spread(draft.experts, model, cluster)
    memory = score.memory if experts is None else with_experts(problem, draft, experts, score.memory)
    check_memory(Memory(cluster, problem.overhead), memory, score.stays)
    most = max(memory.values()) if graph.whole else 0.0
    routes, blocks = in_blocks(job, routes_of(problem, draft, score.stays), graph, model, experts, draft.factors)
    routes = with_spans(graph, draft, routes)
    if score.stays:
        routes = tuple(with_pages(problem, route, blocks, model) for route in routes)
    _check_job(job, graph, draft)
    sync.check_batch(job, routes)
    made = Plan(
        routes=routes,
        blocks=blocks,
        sync=sync.syncs(job, cluster, [b for b in blocks if experts is None or b.owners is None]),
        island={peer: cluster.island_of(peer) for peer in sorted({d for route in routes for d in route.devices})},
        costs=Costs(
            forward_flops=sum(layer.forward_flops for layer in graph.layers),
            backward_flops=sum(layer.backward_flops for layer in graph.layers),
            memory_bytes=most,
            smaller={device: nbytes for device, nbytes in sorted(memory.items()) if nbytes < most},
        ),
        model_digest=digest,
        experts=experts,
        splits=graph.splits,
    )
    made = _late.settled(job, cluster, made)
    if graph.whole:
        return made
    return replace(
        made,
        schedule=problem.schedule,
        micro=draft.micro,
        codecs=link_codecs.codecs(job, cluster, routes, draft.micro, graph),
        flows=draft.flows,
        graph_digest=graph.digest(),
        prediction=prediction(score, "estimate"),
    )


def _check_job(job: Job, graph: OpGraph, draft: Draft) -> None:
    pooled, experts = draft.flows or draft.shared, draft.experts is not None
    sync.check(job, whole=graph.whole, flows=pooled, experts=experts, split=bool(draft.splits))


def prediction(score: Score, source: str) -> Prediction:
    """A score as the plan keeps it."""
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
