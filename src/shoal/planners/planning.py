"""Plan a job: build its problem, run its planner with memory settings that fit, and write out the result."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.loading import LoadedJob
from shoal.core.own_models import recomputation
from shoal.core.plan import BlockSpec, Plan, Segment
from shoal.errors import UserError
from shoal.job import AUTO, Job
from shoal.planners import data_parallel, sync
from shoal.planners._attempts import Attempts, Solution
from shoal.planners._check import DoesNotFit
from shoal.planners._fastest import fastest_solution
from shoal.planners._problem import has_flag, pose_cut
from shoal.planners._protocol import Draft, Problem, Stage
from shoal.planners._scoring import Judge, Scoring
from shoal.planners._write_out import for_mean_sample
from shoal.planners.costs import late
from shoal.planners.costs.estimate import Estimator
from shoal.planners.costs.fusion import fusion_notes
from shoal.planners.search.driver import descend, fastest
from shoal.planners.search.local_search import Search
from shoal.planners.search.moves import shifts
from shoal.planners.search.state import Pipe, State, alone
from shoal.utils import registry
from shoal.utils.text import clock

CLEARLY = 0.9
"""One machine is reported as faster if its step takes at most this fraction of the plan's: estimates are inexact."""
NOTABLE_S = 60.0
"""A run that loses less time than this needs no warning."""


class WrongGradients(UserError):
    """The job asks for activation checkpointing, which changes the gradients of its model."""


@dataclass(frozen=True, slots=True)
class Fitted:
    """A plan, the job with the settings that it needs, and notes for the user about those and faster alternatives.
    `problem` is the one that the plan solves."""

    job: Job
    plan: Plan
    notes: tuple[str, ...] = ()
    problem: Problem | None = None


def plan(job: Job, cluster: Cluster, *, loaded: LoadedJob | None = None, judge: Judge | None = None) -> Plan:
    """The plan of the job's planner. It is deterministic, so every host computes the same one.

    Args:
        loaded: the job's model, loss and data, if the caller has them already.
        judge: simulates the finalists to choose among them; if None, the cost model chooses.

    Raises:
        UserError: no plan exists, the model cannot be captured, or the model, loss or data cannot be used.
    """
    return _solved(Attempts(job, cluster, loaded, judge, is_open=False)).plan


def fit(
    job: Job,
    cluster: Cluster,
    *,
    judge: Judge | None = None,
    progress: Callable[[str], None] = lambda doing: None,
    selective: bool = False,
    row_limit: int = 0,
    loaded: LoadedJob | None = None,
) -> Fitted:
    """As `plan`, but ``batch.micro`` and ``plan.recompute`` are chosen to fit into memory if `job` does not set them.
    Offloading is the last resort.

    Args:
        progress: called with the name of each phase.
        selective: the caller gives unused memory to activations, so the cuts are chosen for less recomputation.
        row_limit: a GPU's rows may have this many positions, even if ``batch.micro`` samples have fewer.
        loaded: as for `plan`.
    """
    progress("planning: measuring the model's layers")
    attempts = Attempts(job, cluster, loaded, judge, progress=progress, selective=selective, row_limit=row_limit)
    solution = _solved(attempts)
    fitting_job, fitting_plan = solution.job, solution.plan
    policy = [f'mixing.policy = "{job.mixing.policy}": {job.mixing.reason}'] if job.mixing.reason else []
    return Fitted(
        fitting_job,
        fitting_plan,
        (
            *policy,
            *sync.optimizer_notes(job),
            *sync.count_notes(fitting_job, fitting_plan),
            *fusion_notes(fitting_job, fitting_plan),
            *solution.notes,
            *_choice_notes(job, fitting_job, fitting_plan),
            *_faster_alone(attempts.posed(fitting_job), fitting_plan, job.run.steps),
        ),
        replace(solution.problem, cluster=cluster),
    )


def problem_of(job: Job, cluster: Cluster) -> Problem:
    """Load and capture the job's model, and return its problem.

    Raises:
        UserError: the model cannot be loaded or captured.
    """
    return loading.inspect_job(job, partial(pose_cut, job, cluster))[1]


def _solved(attempts: Attempts) -> Solution:
    """The planner's solution, with activation checkpointing only if that gives the model's own gradients."""
    solution = _proposed(attempts)
    recomputed = [segment for route in solution.plan.routes for segment in route.segments if segment.recompute]
    if not recomputed:
        return solution
    job = attempts.job
    by_block = all(not each.ops or (each.span is not None and each.span.by_block) for each in recomputed)
    obstacle = recomputation.obstacle(job, attempts.loaded, by_block=by_block)
    if obstacle is None or (job.plan.recompute and not obstacle.is_proven):
        return solution
    text = f"activation checkpointing does not suit this model: {obstacle.cause}"
    if job.plan.recompute and "recompute" in job.plan.model_fields_set:
        raise WrongGradients(text, key="plan.recompute", value=True, hint="write false, to offload instead")
    try:
        solution = _proposed(attempts.of(job.with_values({"plan.recompute": False}), may_recompute=False))
    except DoesNotFit as error:
        hint = error.hint or ""
        raise DoesNotFit(f"{error.problem}; {text}", hint=hint, shortage=error.shortage, memory=error.memory) from None
    return replace(solution, notes=(text,))


def _proposed(attempts: Attempts) -> Solution:
    return fastest_solution(attempts) if has_flag(attempts.job, "compares") else attempts.first_to_fit()


def recut(job: Job, cluster: Cluster, before: Plan, *, selective: bool) -> Plan:
    """The pipelines of `before`, with the same devices in the same order, cut for the speeds in `cluster`.

    Args:
        job: has the micro-batch size, schedule and checkpointing of `before`.
        selective: as for `fit`.

    Raises:
        UserError: no cuts were found that fit into memory.
    """
    attempts = Attempts(job, cluster, None, None, selective=selective)
    problem = attempts.posed(job)
    search = Search(Estimator(problem))
    pipes = [Pipe(route.share, alone([each.device for each in route.segments]), ()) for route in before.routes]
    start = State(tuple(search.recut(pipe, problem.micro) for pipe in pipes), problem.micro)
    draft = descend(start, search.cost, shifts, search.budget).draft
    scoring = Scoring(job, problem, attempts.loaded.model, None)
    return for_mean_sample(scoring.plan(fastest(problem, [draft], scoring)), attempts.loaded.corpus)


def under(job: Job, cluster: Cluster, plan: Plan) -> Plan:
    """A data-parallel `plan` of the same model and devices, with the synchronisation algorithm of `job`.

    Raises:
        UserError: the algorithm is incompatible with the job or the plan.
    """
    sync.check(job, whole=True)
    sync.check_optimizer(job)
    routes = plan.routes
    servers = sync.servers(job, cluster.peers)
    if servers:
        shares = data_parallel.shares(job.batch.size, cluster.peers, servers)
        routes = tuple(replace(route, share=shares[route.name]) for route in routes)
    sync.check_batch(job, routes)
    return late.settled(job, cluster, replace(plan, routes=routes, sync=sync.syncs(job, cluster, plan.blocks)))


def with_blocks(job: Job, cluster: Cluster, plan: Plan, blocks: Sequence[BlockSpec]) -> Plan:
    """The job's `plan` with its parameters in other buckets. A pipeline loses its gradient factors."""
    blocks = [replace(block, rows=()) if plan.pipelined else block for block in blocks]
    of = {piece.name: block.name for block in plan.blocks for piece in block.slices}

    def holding(segment: Segment) -> Segment:
        held = [block.name for block in blocks if of[block.slices[0].name] in segment.blocks]
        return replace(segment, blocks=tuple(held))

    routes = tuple(replace(route, segments=tuple(map(holding, route.segments))) for route in plan.routes)
    mixed = [block for block in blocks if plan.expert_of(block) is None]
    regrouped = replace(plan, routes=routes, blocks=tuple(blocks), sync=sync.syncs(job, cluster, mixed))
    return late.settled(job, cluster, regrouped)


def loses_time(step_s: float, alone_s: float, steps: int) -> bool:
    """Whether one machine with steps of `alone_s` would finish a run clearly and notably sooner."""
    return alone_s <= CLEARLY * step_s and (step_s - alone_s) * steps >= NOTABLE_S


def _faster_alone(problem: Problem, plan: Plan, steps: int) -> list[str]:
    """A note for the user if a single device, which may have to offload, would be faster than `plan`."""
    if plan.prediction is None or len(plan.peers) < 2 or problem.graph.whole:
        return []
    planned_s = plan.prediction.step_s
    estimator = Estimator(replace(problem, memory=AUTO))
    layers = tuple(range(len(problem.graph.layers)))
    candidates = []
    for name in dict.fromkeys(estimator.alike.device.values()):
        score = estimator(Draft(routes=((problem.batch, (Stage(name, layers),)),), micro=problem.micro))
        if not score.overfull:
            candidates.append((score.step_s, name, registry.split(score.stays[name].memory)[0]))
    if not candidates or min(candidates)[0] > CLEARLY * planned_s:
        return []
    step_s, name, how = min(candidates)
    figures = f"{name} alone takes about {clock(step_s)} a step instead of {clock(planned_s)}"
    if how != "resident":
        cure = f'train there with memory.name = "{how}" and a cluster of that device'
        return [f"one machine with offloading is faster than this plan: {figures}; {cure}"]
    if loses_time(planned_s, step_s, steps):
        return [f'one machine is faster than this plan: {figures}; try plan.name = "auto"']
    return []


def _choice_notes(original: Job, job: Job, plan: Plan) -> list[str]:
    """A note that lists the settings in which `job` differs from `original`, if any."""
    settings: list[str] = []
    if job.batch.micro != original.batch.micro:
        settings.append(f"batch.micro = {job.batch.micro}")
    if job.plan.recompute and not original.plan.recompute:
        settings.append("plan.recompute = true (activation checkpointing)")
    if settings and plan.planned_rows:
        settings.append(f"rows of up to {max(plan.planned_rows):,} tokens")
    return [f"chosen to fit into memory: {', '.join(settings)}"] if settings else []
