"""The plan of a planner that `compares`: the fastest of those for the whole cluster, its parts and equal replicas."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from shoal.cluster import Cluster
from shoal.core.plan import split
from shoal.errors import UserError
from shoal.job import AUTO
from shoal.mixing.pricing.job_prices import steps_of, written_method
from shoal.planners._attempts import Attempts, Solution
from shoal.planners._equal_replicas import NEAR, Replicas, ReplicaSearch
from shoal.planners._whole_replicas import Shares, StepBounds, main_method, predicted, whole_solution
from shoal.planners._write_out import check_job, for_mean_sample, write_out
from shoal.planners.search.pipeline_subsets import Methods
from shoal.planners.search.sites import least_step_s, single_devices, sites

EQUAL_REPLICAS = "equal replicas"
"""Their `Plan.found_by`."""
FINALISTS = 3
"""The most layouts of equal replicas that are simulated. They differ in their depth or their method."""
UPDATES = 1.05
"""About how much longer every simulated step is than by the formulas, which leave out the optimizer."""
SHARED_ERROR = 0.5
"""If a simulation shows that the formulas err by a factor, they are expected to err by at least this power of it for
other layouts of that depth. The rest may be a wait for links that another method avoids."""
UNCUT = range(1, 2)
CUT = range(2, sys.maxsize)
ANY_DEPTH = range(1, sys.maxsize)
"""The numbers of stages that replicas may have."""


def cost_s(solution: Solution | None) -> float:
    """The time for the progress of one exact step."""
    return math.inf if solution is None else solution.step_s * steps_of(solution.job, solution.plan)


def fastest_solution(attempts: Attempts) -> Solution:
    """Of equally fast plans, it is the one for the smaller part.

    Raises:
        UserError: as `Attempts.first_to_fit`.
    """
    job = attempts.job
    if job.plan.whole_replicas and (whole := whole_replicas(attempts)) is not None:
        return whole
    replicated = None
    if (method := written_method(job)) is not None and method.is_elastic:
        replicated, _ = equal_replicas(attempts, lambda group: [method])
        if replicated is not None and job.mixing.reason:  # its policy has compared the other plans
            return replicated
    return among_sites(attempts, min(alone(attempts), replicated, key=cost_s))


def alone(attempts: Attempts) -> Solution | None:
    """The plan for the best single device, if the model fits into one."""
    problem = attempts.posed(attempts.job)
    parts = single_devices(problem)
    best = _best_part(attempts, parts, None)
    for part in parts:
        has_room = best is not None and best.plan.peers == part.peers and not best.plan.saves_memory
        if not has_room and least_step_s(problem, part) < cost_s(best):
            with suppress(UserError):
                whole = whole_solution(attempts, attempts.job, split(attempts.job.batch.size, part.peers))
                best = min(best, predicted(attempts, whole), key=cost_s)
    return best


def whole_replicas(attempts: Attempts) -> Solution | None:
    """The cheapest data-parallel plan for the `promising_shares` under the job's synchronisation, if one fits."""
    job = attempts.job
    method = main_method(job)
    layouts = [replicas for replicas, _ in _layouts(attempts, lambda group: [method], UNCUT, math.inf)]
    best = None
    for shares in promising_shares(attempts, layouts):
        with suppress(UserError):
            whole = whole_solution(attempts, job, shares)
            least_s = StepBounds(whole.job, attempts.cluster, whole.plan).step_s(whole.job, whole.plan)
            if least_s * steps_of(whole.job, whole.plan) < cost_s(best):
                best = min(best, predicted(attempts, whole), key=cost_s)
    return best


def promising_shares(attempts: Attempts, layouts: Sequence[Replicas]) -> list[Shares]:
    """Those of the best of the `layouts` that have one stage, and equal ones for all devices, as the default planner
    has: the formulas know neither gradient factors nor groups of tensors, which may make all devices pay."""
    uncut = sorted((each for each in layouts if each.depth == 1), key=lambda each: each.rank)
    found: list[Shares] = [each.shares for each in uncut[:1]]
    peers = attempts.cluster.peers
    size = attempts.job.batch.size
    if 1 < len(peers) <= size and split(size, peers) not in found:
        found.append(split(size, peers))
    return found


def among_sites(attempts: Attempts, best: Solution | None) -> Solution:
    """The fastest of `best`, and of the plans for each site and for the whole cluster. Errors as above."""
    best = _best_part(attempts, sites(attempts.posed(attempts.job)), best)
    if best is None:
        return attempts.first_to_fit()
    return _best_part(attempts, [attempts.cluster], best) or best


def _best_part(attempts: Attempts, parts: Sequence[Cluster], best: Solution | None) -> Solution | None:
    for part in parts:
        if least_step_s(attempts.posed(attempts.job), part) < cost_s(best):
            with suppress(UserError):
                best = min(best, attempts.within(part).first_to_fit(cost_s(best)), key=cost_s)
    return best


def equal_replicas(
    attempts: Attempts,
    methods: Methods,
    *,
    depths: range = ANY_DEPTH,
    rival_s: float = math.inf,
    bucket_of: Callable[[int], object] | None = None,
) -> tuple[Solution | None, list[Replicas]]:
    """The cheapest plan of equal replicas, and all layouts that were priced. Its job has the options of its method.

    Args:
        rival_s: a plan is made only for layouts that rank below this time.
        bucket_of: the number of stages → ``mixing.bucket``; by default it is the job's.
    """
    found = sorted(_layouts(attempts, methods, depths, rival_s), key=lambda each: each[0].rank)
    finalists: dict[tuple[int, str], tuple[float, Solution]] = {}
    errors: dict[int, float] = {}  # depth → by what factor the formulas erred for its first finalist
    for replicas, search in found:
        if replicas.cost_s >= rival_s or len(finalists) == FINALISTS:  # the formulas err on the fast side
            break
        if replicas.cost_s * errors.get(replicas.depth, 1.0) ** SHARED_ERROR >= rival_s:
            continue
        kind = replicas.depth, replicas.method.description
        bucket = attempts.job.mixing.bucket if bucket_of is None else bucket_of(replicas.depth)
        if kind not in finalists and (solution := _solution(attempts, replicas, search, bucket)) is not None:
            rank = solution.step_s * replicas.steps * replicas.method.margin
            finalists[kind] = rank, solution
            errors.setdefault(replicas.depth, solution.step_s / replicas.step_s / UPDATES)
            rival_s = min(rival_s, rank / UPDATES)
    _, best = min(finalists.values(), key=lambda each: each[0], default=(math.inf, None))
    return best, [replicas for replicas, _ in found]


def _layouts(
    attempts: Attempts, methods: Methods, depths: range, rival_s: float
) -> Iterator[tuple[Replicas, ReplicaSearch]]:
    """Those of each memory setting, since a more frugal one may allow shorter pipelines, or more devices."""
    has_any = False
    for job, problem in attempts.settings():
        if problem.memory == AUTO and has_any:
            return
        search = ReplicaSearch(job, problem, attempts.loaded.model, methods)
        fitting = set[str]()
        for depth in (depth for depth in search.depths if depth in depths):
            attempts.progress(f"planning replicas of {depth} stages" if depth > 1 else "planning replicas")
            for pipes in search.pipes(depth):
                has_any = True
                fitting.update(name for pipe in pipes for name in pipe.devices if depth == 1)
                for replicas in search.layouts(pipes, rival_s):
                    rival_s = min(rival_s, NEAR * replicas.rank)
                    yield replicas, search
        if len(fitting) == len(problem.cluster.devices):
            return


def _solution(attempts: Attempts, replicas: Replicas, search: ReplicaSearch, bucket: object) -> Solution | None:
    """None if the layout turns out not to fit, or the job cannot run with it."""
    job = search.job
    if (replicas.method, bucket) != (written_method(job), job.mixing.bucket):
        table = {**replicas.method.table, "bucket": bucket}
        job = job.with_values({"mixing": type(job.mixing).model_validate(table)})
    problem = search.problem
    draft = replicas.state.draft
    try:
        check_job(job, problem.graph, draft)
        plan = write_out(job, problem, draft, search.score(replicas), model=attempts.loaded.model)
    except UserError:
        return None
    if attempts.judge is not None:
        plan = attempts.judge(job, problem.cluster, plan)
    plan = replace(plan, found_by=EQUAL_REPLICAS)
    return Solution(job, for_mean_sample(plan, attempts.loaded.corpus), problem)
