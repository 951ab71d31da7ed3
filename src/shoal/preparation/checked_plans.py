"""Plans a job for its cluster, and checks that the run can do what the plan asks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from shoal.cluster import Cluster
from shoal.core.checks import check_recomputation, with_checked_execution, without_unreachable_losses
from shoal.elastic.layout import is_pooled
from shoal.errors import UserError
from shoal.job import AUTO, Job
from shoal.planners import planning, sync
from shoal.preparation.defaults import ample_pool, open_defaults
from shoal.preparation.memory_settings import fit_resumed
from shoal.preparation.own_plans import as_served, fit_each
from shoal.preparation.precision import fit_here
from shoal.preparation.resources import less_launcher
from shoal.utils import registry


def fit_checked(
    job: Job,
    cluster: Cluster,
    *,
    hosted: bool = False,
    stored: Job | None = None,
    row_limit: int = 0,
    judge: planning.Judge | None = None,
    progress: Callable[[str], None] = lambda phase: None,
) -> planning.Fitted:
    """Plan `job`, and plan it again if its stages must run in another mode to equal the whole model.

    Args:
        stored: as for `fit_resumed`.
        row_limit: as for `planning.fit`.
    """
    if job.run.on_failure == "continue" or hosted:
        _check_survivable(job, hosted=hosted)
    job = without_unreachable_losses(job)
    is_nominal_pool = hosted and is_pooled(job)
    if is_nominal_pool:
        cluster = ample_pool(job)
    elif hosted:
        cluster = less_launcher(cluster)

    def fit(job: Job, cluster: Cluster) -> planning.Fitted:
        fit_once = partial(planning.fit, cluster=cluster, judge=judge, progress=progress, row_limit=row_limit)
        return fit_resumed(job, stored, fit_once)

    def fit_at_own_precision(job: Job, cluster: Cluster) -> planning.Fitted:
        return fit_here(job, cluster, partial(fit, cluster=cluster))

    on_gpus = all(device.kind != "cpu" for device in cluster.devices)
    fit_all = fit_at_own_precision if (hosted or on_gpus) and not is_pooled(job) else fit
    if all(device.gpu for device in cluster.devices) and has_own_plans(job, hosted=hosted):
        fit_all = partial(fit_each, fit=fit_all)
    fitted = located(job, partial(fit_all, job, cluster))
    if hosted:
        plan = fitted.plan
        fitted = replace(fitted, plan=as_served(plan) if plan.own else plan.with_shortest_rows())
    segments = [segment for route in fitted.plan.routes for segment in route.segments]
    if any(each.recompute for each in (*segments, *fitted.plan.own.values())):
        located(job, partial(check_recomputation, job))
    if not (fitted.plan.pipelined or (is_nominal_pool and job.plan.name != "data-parallel")):
        return fitted
    progress("checking that the stages equal the whole model")
    checked = located(
        job, partial(with_checked_execution, job, "graph" if fitted.plan.runs_operator_graph else "modules")
    )
    if checked is job:
        return fitted
    return located(job, partial(fit, checked, cluster))


def has_own_plans(job: Job, *, hosted: bool) -> bool:
    """Whether the workers of `job` may differ in their memory settings and shares, and some may be left out.

    With fixed members, that must change nothing but the time, and the time must be predictable.
    """
    if job.plan.name != "data-parallel" or is_pooled(open_defaults(job) if hosted else job):
        return False
    mixing = job.mixing
    is_exact = mixing.name == "all-reduce" and not (mixing.extra or mixing.group or mixing.policy)
    is_settled = AUTO not in (mixing.bucket, job.plan.fuse)
    return hosted or (is_exact and is_settled and job.model.uses_transformers)


def _check_survivable(job: Job, *, hosted: bool) -> None:
    """Raise a `UserError` if `job` could not continue after a worker fails, or if `hosted`, a whole machine."""
    if job.run.collective == "engine":
        raise job.error("run.collective", "it cannot continue without a failed worker", hint='write "ring" or "auto"')
    if job.run.fast_links == "always" and not hosted:
        raise job.error("run.fast_links", "they cannot continue without a failed worker", hint='write "auto"')
    for part in job.by_mixing:
        topology, options = registry.split(part.mixing.topology or "")
        if topology in ("graph", "fmmd") or "links" in options:
            hint = 'write one that fits any number, such as "one-peer-exponential"'
            raise part.error("mixing.topology", "it is made for a fixed number of workers", hint=hint)
    if job.plan.name == "manual":
        raise job.error("plan.name", "it names devices, which may fail", hint='write "op-fence"')
    if job.plan.name == "experts":
        sync.check_open(job)


def located[T](job: Job, make: Callable[[], T]) -> T:
    """Call `make`, adding the location in the job file to any error about a job key."""
    try:
        return make()
    except UserError as error:
        if error.file is not None or error.key is None:
            raise
        raise job.error(error.key, error.problem, hint=error.hint) from error
